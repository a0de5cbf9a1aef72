//! Requests the site's settings for a machine whose node has not joined yet. The connection proves that both sides have
//! the token, but sends no greeting, so the machine does not become a member.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use imirror_base::config::{Role, SiteSettings};
use imirror_protocol::ConnectionId;
use imirror_protocol::token::Token;
use tokio::time::timeout;

use super::endpoint::open_quic_endpoint;
use super::identity::Identity;
use super::links::{self, StreamKind};
use super::queries::{PeerQuery, PeerQueryError, decode_response};
use super::site::reports::request_report;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the site-wide settings with which the server at `node` is running.
///
/// # Errors
/// Fails if that server is unreachable, belongs to another site or does not offer its settings.
pub async fn request_site_settings(token: &Token, node: SocketAddr) -> anyhow::Result<SiteSettings> {
    let silence = || anyhow!("{node} does not respond. Check that its node is running, and that UDP reaches that port");
    let any = if node.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let identity = Identity::temporary(token)?;
    let endpoint = open_quic_endpoint(&identity, any, &Arc::default())?;
    let connection = links::dial(&endpoint, node).await.map_err(|error| {
        if links::is_wrong_site_error(&error) {
            anyhow!("{node} belongs to another site. Check the address and the token")
        } else {
            silence()
        }
    })?;
    let role = identity.role_verifier.map(|verifier| verifier.role_of(&connection.certificate));
    ensure!(role == Some(Role::Server), "{node} is a workstation. Name a server of the site");
    let (link, io_task) = connection.into_link(ConnectionId(0), drop);
    let query = PeerQuery::SiteSettings.to_text()?;
    let exchange = async { request_report(link.open_stream(StreamKind::Report).await.ok()?, &query).await };
    let response = tokio::select! {
        response = timeout(RESPONSE_TIMEOUT, exchange) => response.ok().flatten(),
        () = io_task => None,
    };
    endpoint.close(0_u32.into(), b"");
    endpoint.wait_idle().await;
    decode_response(response).map_err(|error| match error {
        PeerQueryError::NoResponse => silence(),
        PeerQueryError::Declined => anyhow!("{node} is a workstation"),
    })
}

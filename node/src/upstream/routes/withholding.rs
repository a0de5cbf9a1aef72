//! Judges the responses from places that the node reaches and a client may not: internal addresses, and everything behind
//! the login at the parent proxy.

use bytes::Bytes;
use http::StatusCode;

use super::Routes;
use crate::fault::Fault;
use crate::rules::access::{AccessRequest, Admitted, Content, ContentTest, InternalReach, Step};
use crate::upstream::connections::next_hop::NextHop;
use crate::upstream::request::UpstreamResponse;

/// Replaces the body of a response to a GET request if only a repository file was permitted, and the body is
/// something else. A client chooses the URL, and many web applications respond to any path with a page.
pub(in crate::upstream) async fn withhold_other_content(
    routes: &Routes,
    admitted: &Admitted,
    reach: InternalReach,
    response: &mut UpstreamResponse,
) -> Result<(), Fault> {
    let url = response.url.clone();
    let host = url.host();
    let Some(test) = routes.access_rules.content_test(admitted, &url, response.status, &response.headers) else {
        return Ok(());
    };
    let address = match response.via {
        NextHop::Direct(address) => Some(address.ip()),
        NextHop::Parent(_) => None,
        // The other server has applied its rules.
        NextHop::Peer(_) => return Ok(()),
    };
    let judge_address = || routes.judge(host, address, url.port(), InternalReach::Nowhere);

    if test == ContentTest::ErrorPage {
        if judge_address().is_err() {
            response.replace_body(Bytes::new()).await;
        }
        return Ok(());
    }

    if address.is_none() && reach == InternalReach::Everywhere {
        routes.look_up_internal_name(host, InternalReach::Nowhere).await;
    }
    let for_other_content = AccessRequest { content: Content::Other, ..admitted.facts().clone() };
    let judge_proxies = || {
        // A request for other content has been judged as such already.
        if test != ContentTest::NoWebPage || admitted.facts().content == Content::Other {
            return Ok(());
        }
        routes.judge_login(&for_other_content, host)?;
        routes.access_rules.decide(Step::BypassCentralProxy { request: &for_other_content, host })
    };
    let Err(reason) = judge_address().and_then(|()| judge_proxies()) else { return Ok(()) };
    let first_bytes = response.body.peek_first_chunk().await?;
    if !test.accepts(&url, response.status, &response.headers, &first_bytes) {
        routes.refusals.record(host, &reason);
        response.status = StatusCode::FORBIDDEN;
        response.replace_body(format!("{reason}\n").into()).await;
    }
    Ok(())
}

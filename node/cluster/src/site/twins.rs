//! Lets the running node change its identity after it has met a twin, which is another node with the same private key.

use imirror_protocol::Input;
use tokio::sync::watch;

use super::Site;
use crate::endpoint;
use crate::identity::Identity;

impl Site {
    /// Returns a watch that changes whenever this node meets a twin. The value tells whether this node, rather than the
    /// twin, must replace its private key.
    pub fn watch_twins(&self) -> watch::Receiver<bool> {
        self.0.needs_new_key.subscribe()
    }

    /// Reconnects to all peers as `identity`. Clients are not affected.
    ///
    /// # Errors
    ///
    /// Fails if the identity's TLS configuration is not suitable for QUIC.
    pub fn adopt_identity(&self, identity: &Identity) -> anyhow::Result<()> {
        // Change the certificate before the ID. A connection is dropped if the ID has changed since its handshake
        // began, so no connection with the former certificate survives.
        if let Some(endpoint) = self.0.endpoint.lock().as_mut() {
            endpoint::set_identity(endpoint, identity, !self.0.network.is_silent_while_idle)?;
        }
        self.0.feed_state_machine(Input::NewIdentity(identity.node));
        // Any encounter that has not been handled yet concerns the former identity.
        self.0.needs_new_key.send_replace(false);
        if let Some(discovery) = self.0.lock_discovery().as_ref() {
            discovery.announce_new_node_id(identity.node);
        }
        Ok(())
    }
}

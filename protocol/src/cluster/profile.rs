//! A node's display name and the port on which it serves clients.

use alloc::vec::Vec;
use core::net::SocketAddr;

use crate::label::SanitisedText;
use crate::message::NODE_NAME_BYTES_MAX;
use crate::wire::BoundedBytes;

/// A node's display name, addresses and client port, which the node advertises to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AdvertisedProfile {
    /// The display name, or empty if unknown.
    pub(super) name: SanitisedText,
    /// The port for clients, or zero if unknown.
    pub(super) client_port: u16,
    /// The addresses at which peers reach the node, best first.
    addresses: Vec<SocketAddr>,
}

impl AdvertisedProfile {
    /// Creates a node's profile from the untrusted values that a peer sent. The name is sanitised and truncated.
    pub(super) fn from_wire(name: &[u8], client_port: u16, addresses: &[SocketAddr]) -> Self {
        Self { name: SanitisedText::from_untrusted_bytes(name), client_port, addresses: addresses.to_vec() }
    }

    /// Returns all addresses at which the node serves clients, best first.
    pub(super) fn addresses_for_clients(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|address| self.with_client_port(*address)).collect()
    }

    /// Returns the node's display name in the form in which it is sent to peers.
    pub(super) fn encoded_display_name(&self) -> BoundedBytes<NODE_NAME_BYTES_MAX> {
        BoundedBytes::truncated(self.name.as_bytes())
    }

    /// Returns the address at which a node serves clients, given the `address` at which peers reach it. The port is the
    /// same unless the profile has a separate client port.
    pub(super) fn with_client_port(&self, mut address: SocketAddr) -> SocketAddr {
        if self.client_port != 0 {
            address.set_port(self.client_port);
        }
        address
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_stripped_of_control_characters_and_truncated() {
        assert_eq!(&*AdvertisedProfile::from_wire(b"lab1\x1b[2J\n", 0, &[]).name, "lab1[2J");
        assert_eq!(
            AdvertisedProfile::from_wire(&[0xff; 64], 0, &[]).name.len(),
            63,
            "each invalid byte becomes a 3-byte U+FFFD"
        );
    }

    #[test]
    fn client_address_uses_the_advertised_port() {
        let address: SocketAddr = "192.0.2.1:3142".parse().unwrap();
        assert_eq!(AdvertisedProfile::from_wire(b"", 0, &[]).with_client_port(address).port(), 3142);
        assert_eq!(AdvertisedProfile::from_wire(b"", 8080, &[]).with_client_port(address).port(), 8080);
    }
}

//! The list of the nodes of a site (cluster), which a node serves at `/-/nodes`.
//!
//! The first line of the body is a [`NodeList`] in JSON, and later versions may add fields. A client reads it over TLS,
//! which authenticates it. Clients up to 0.15.0 use plain HTTP and send a nonce. For them, each further line is a
//! signature of the first: one by the site's current key, and one by each earlier site key that the node still has.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::site_key::{SigningKey, SiteKey};

/// The path at which nodes serve the node list.
pub const NODE_LIST_PATH: &str = "/-/nodes";
/// The query string with which a client reports that it has a fixed list of nodes.
pub const FIXED_LIST_QUERY: &str = "fixed-list";
/// The path to which a client sends its machine token, as the query string.
pub const MACHINE_PATH: &str = "/-/machine";
/// The header in which a request for [`MACHINE_PATH`] states the host name of the client.
pub const HOST_NAME_HEADER: &str = "imirror-host-name";
/// The header in which a request for the node list states the client's system, as `PRETTY_NAME` in `/etc/os-release`.
pub const SYSTEM_HEADER: &str = "imirror-system";
/// The start of the `User-Agent` header of the client program. Its version follows.
pub const CLIENT_USER_AGENT_PREFIX: &str = "imirror-client/";
/// The maximum number of nodes in the signed node list that clients receive.
pub const NODES_PER_LIST_MAX: usize = 256;
/// The maximum size of the signed node list that clients receive, in bytes.
pub const SIGNED_LIST_BYTES_MAX: usize = 128 * 1024;
/// The maximum number of site keys that sign one list, including the current key.
pub const SIGNATURES_PER_LIST_MAX: usize = 8;

const QUERY_PARAMETER_BYTES_MAX: usize = 64;
/// A prefix that is signed together with the node list, so that the signature is not valid for any other kind of
/// message.
const SIGNATURE_CONTEXT: &str = "imirror node list 1\n";

/// The query string with which a client up to 0.15.0 requests the node list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeListRequest {
    /// A random string that the node repeats in the signed list, so that an old list cannot be replayed.
    pub nonce: String,
    /// The public key of the site (cluster) that the client trusts, or `None` while the client is being set up.
    pub key: Option<SiteKey>,
}

/// The nodes of a site that clients may use, as known to the node that signs this list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeList {
    /// The random string from the client's request, repeated here so that an old list cannot be replayed.
    pub nonce: String,
    /// The public key with which the nodes of the site (cluster) currently sign node lists.
    pub key: SiteKey,
    /// The ID of the node that signed the list. That node is absent from `nodes` while it is being drained (taken out
    /// of service).
    pub signer: String,
    /// The client's address as the node sees it, which differs from the client's own address behind NAT.
    pub client: IpAddr,
    /// The ID of the machine that last identified itself from that address, or an empty string. Nodes of earlier
    /// versions omit this field.
    pub machine: Option<String>,
    /// Whether the signer has a login that this client may use. The field is omitted if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub logins: bool,
    /// Whether an administrator has declared the site offline. The field is omitted if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// The nodes that are up, ordered by ID.
    pub nodes: Vec<ListedNode>,
}

/// A node in a [`NodeList`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedNode {
    pub id: String,
    pub name: String,
    /// The address at which the node serves clients.
    pub address: SocketAddr,
    /// The node's zone: a label that nodes share if they are near each other in the network.
    pub zone: String,
    /// The node's share of its zone's clients, relative to the other nodes' weights.
    pub weight: u32,
    /// Always true. Clients of 0.15.0 need this field.
    pub signs: bool,
}

/// The reason why a response is not a valid node list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNodeList {
    #[error("the response is not a node list")]
    Malformed,
    #[error("the node list exceeds the limit of {NODES_PER_LIST_MAX} nodes or {SIGNED_LIST_BYTES_MAX} bytes")]
    TooLarge,
}

/// Returns the ID under which the machine with this token is listed. Every client can read the list, so the ID is a
/// hash, with which nobody can take over another machine's row.
pub fn machine_id_of_token(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_hex()[..16].to_owned()
}

impl NodeListRequest {
    /// Parses a query string, ignoring unknown parameters. Returns `None` if the nonce or the key is not valid.
    pub fn parse(query: &str) -> Option<Self> {
        let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let nonce = parameter("nonce").unwrap_or_default();
        let key = parameter("key").map(str::parse).transpose().ok()?;
        is_valid_query_parameter(nonce).then(|| Self { nonce: nonce.to_owned(), key })
    }
}

impl NodeList {
    /// Parses the body of a response that has come over an authenticated connection.
    ///
    /// # Errors
    ///
    /// See [`InvalidNodeList`].
    pub fn parse(body: &[u8]) -> Result<Self, InvalidNodeList> {
        if body.len() > SIGNED_LIST_BYTES_MAX {
            return Err(InvalidNodeList::TooLarge);
        }
        let json = body.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let list: Self = serde_json::from_slice(json).map_err(|_| InvalidNodeList::Malformed)?;
        if list.nodes.len() > NODES_PER_LIST_MAX {
            return Err(InvalidNodeList::TooLarge);
        }
        Ok(list)
    }

    /// Serialises and signs this node list, and returns the response body. The list is signed with the site's current
    /// key, and also with the `former` keys, one of which the client may still trust.
    pub fn sign<'a>(&self, current: &'a SigningKey, former: impl IntoIterator<Item = &'a SigningKey>) -> String {
        // Serialising these types cannot fail.
        let json = serde_json::to_string(self).unwrap_or_default();
        let message = [SIGNATURE_CONTEXT, &json].concat();
        let signatures = [current].into_iter().chain(former).map(|key| key.sign(message.as_bytes()));
        [json].into_iter().chain(signatures).map(|line| line + "\n").collect()
    }

    /// Returns the entry of the node that signed the list.
    pub fn signing_node(&self) -> Option<&ListedNode> {
        self.nodes.iter().find(|node| node.id == self.signer)
    }
}

fn is_valid_query_parameter(parameter: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    parameter.len() <= QUERY_PARAMETER_BYTES_MAX && parameter.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    fn signing_key_from_seed(seed: u8) -> SigningKey {
        SigningKey::from_seed(&[seed; 32]).unwrap()
    }

    fn sample_node_list(seed: u8, nodes: usize) -> NodeList {
        let address = "192.0.2.1:3142".parse().unwrap();
        let node =
            ListedNode { id: "a".into(), name: "one".into(), address, zone: "z".into(), weight: 1000, signs: true };
        let key = signing_key_from_seed(seed).public_key();
        let client = "192.0.2.9".parse().unwrap();
        NodeList {
            nonce: "n-1".into(),
            key,
            signer: "a".into(),
            client,
            machine: None,
            logins: false,
            offline: false,
            nodes: vec![node; nodes],
        }
    }

    #[test]
    fn current_and_former_keys_sign_the_list_as_released_clients_expect() {
        let keys = [1, 2].map(signing_key_from_seed);
        let body = sample_node_list(1, 1).sign(&keys[0], [&keys[1]]);
        let lines = Vec::from_iter(body.lines());
        let message = format!("imirror node list 1\n{}", lines[0]);
        assert_eq!(lines.len(), 3);
        for (key, signature) in keys.iter().zip(&lines[1..]) {
            assert!(key.public_key().has_signed(message.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).unwrap()));
        }
        assert_eq!(NodeList::parse(body.as_bytes()), Ok(sample_node_list(1, 1)));
    }

    #[test]
    fn truncated_and_huge_lists_are_rejected() {
        let body = |nodes| sample_node_list(1, nodes).sign(&signing_key_from_seed(1), None);
        let valid = body(1);
        for length in 0..valid.find('\n').unwrap() {
            assert_eq!(NodeList::parse(&valid.as_bytes()[..length]), Err(InvalidNodeList::Malformed), "{length}");
        }
        for huge in [body(NODES_PER_LIST_MAX + 1), " ".repeat(SIGNED_LIST_BYTES_MAX + 1)] {
            assert_eq!(NodeList::parse(huge.as_bytes()), Err(InvalidNodeList::TooLarge));
        }
        assert!(InvalidNodeList::TooLarge.to_string().ends_with("256 nodes or 131072 bytes"));
    }

    #[test]
    fn list_of_a_later_version_with_more_fields_is_accepted() {
        let json = format!(
            r#"{{"nonce":"n-1","key":"{}","signer":"a","client":"192.0.2.9","new":1,"nodes":[{}]}}"#,
            signing_key_from_seed(1).public_key(),
            r#"{"id":"a","name":"one","address":"192.0.2.1:3142","zone":"z","weight":1000,"signs":true,"new":2}"#
        );
        assert_eq!(NodeList::parse(json.as_bytes()), Ok(sample_node_list(1, 1)));
    }

    #[test]
    fn request_with_invalid_parameters_is_rejected() {
        let key = signing_key_from_seed(1).public_key();
        let expected = NodeListRequest { nonce: "n-1".into(), key: Some(key) };
        assert_eq!(NodeListRequest::parse(&format!("nonce=n-1&key={key}")), Some(expected));
        assert_eq!(NodeListRequest::parse("other=1"), Some(NodeListRequest { nonce: String::new(), key: None }));
        for query in ["nonce=a%0a", "nonce=a&key=b", &format!("nonce={}", "a".repeat(QUERY_PARAMETER_BYTES_MAX + 1))] {
            assert_eq!(NodeListRequest::parse(query), None, "{query}");
        }
    }
}

//! The signed list of the nodes of a site (cluster), which a node serves at `/-/nodes?nonce=NONCE`.
//!
//! The first line of the body is a [`NodeList`] in JSON. Each further line is a signature of that line: one by the
//! site's current key, and one by each earlier site key that the node still has. The request names no key, because a
//! stranger can have a node's address on another network.
//! The client's nonce makes the list valid for one run of the client only, so neither side needs a correct clock. Later
//! versions may add fields.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::site_key::{SigningKey, SiteKey};

/// The path at which nodes serve the node list.
pub const NODE_LIST_PATH: &str = "/-/nodes";
/// The path to which a client sends its machine token, as the query string.
pub const MACHINE_PATH: &str = "/-/machine";
/// The header in which a request for [`MACHINE_PATH`] states the host name of the client.
pub const HOST_NAME_HEADER: &str = "imirror-host-name";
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

/// The query string of a request for the node list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeListRequest {
    /// A random string that the node repeats in the signed list, so that an old list cannot be replayed.
    pub nonce: String,
    /// The public key of the site (cluster) that the client trusts, or `None` while the client is being set up.
    /// Only clients up to 0.15.0 send it.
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
    #[error("the node list was signed for another request, so it may be a replay")]
    Replayed,
    #[error("the signature of the node list is not valid")]
    Forged,
}

/// A node list that has the request's nonce, and a valid signature by the site key that the list itself names. That key
/// can belong to another site, so callers must check `is_trusted`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedNodeList {
    pub list: NodeList,
    /// Whether the site key that the client trusts has signed the node list, as the site's current key or as a former
    /// key.
    pub is_trusted: bool,
}

/// Returns the ID under which the machine with this token is listed. Every client can read the list, so the ID is a
/// hash, with which nobody can take over another machine's row.
pub fn machine_id_of_token(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_hex()[..16].to_owned()
}

impl NodeListRequest {
    /// Returns the path and query string of the request.
    pub fn path_and_query(&self) -> String {
        format!("{NODE_LIST_PATH}?nonce={}", self.nonce)
    }

    /// Parses a query string, ignoring unknown parameters. Returns `None` if the nonce or the key is not valid.
    pub fn parse(query: &str) -> Option<Self> {
        let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let nonce = parameter("nonce").unwrap_or_default();
        let key = parameter("key").map(str::parse).transpose().ok()?;
        is_valid_query_parameter(nonce).then(|| Self { nonce: nonce.to_owned(), key })
    }

    /// Parses and verifies the body of a response to this request.
    ///
    /// # Errors
    ///
    /// See [`InvalidNodeList`].
    pub fn verify_response(&self, body: &[u8]) -> Result<VerifiedNodeList, InvalidNodeList> {
        if body.len() > SIGNED_LIST_BYTES_MAX {
            return Err(InvalidNodeList::TooLarge);
        }
        let text = str::from_utf8(body).map_err(|_| InvalidNodeList::Malformed)?;
        let (json, signatures) = text.split_once('\n').ok_or(InvalidNodeList::Malformed)?;
        let list: NodeList = serde_json::from_str(json).map_err(|_| InvalidNodeList::Malformed)?;
        let message = bytes_to_sign(json);
        let is_signed_by = |key: SiteKey| {
            signatures.lines().take(SIGNATURES_PER_LIST_MAX).any(|line| key.is_valid_signature(&message, line))
        };
        if list.nodes.len() > NODES_PER_LIST_MAX {
            Err(InvalidNodeList::TooLarge)
        } else if list.nonce != self.nonce {
            Err(InvalidNodeList::Replayed)
        } else if !is_signed_by(list.key) {
            Err(InvalidNodeList::Forged)
        } else {
            let is_trusted = self.key.is_some_and(|key| key == list.key || is_signed_by(key));
            Ok(VerifiedNodeList { list, is_trusted })
        }
    }
}

impl NodeList {
    /// Serialises and signs this node list, and returns the response body. The list is signed with the site's current
    /// key, and also with the `former` keys, one of which the client may still trust.
    pub fn sign<'a>(&self, current: &'a SigningKey, former: impl IntoIterator<Item = &'a SigningKey>) -> String {
        // Serialising these types cannot fail.
        let json = serde_json::to_string(self).unwrap_or_default();
        let message = bytes_to_sign(&json);
        let signatures = [current].into_iter().chain(former).map(|key| key.sign(&message));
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

fn bytes_to_sign(json: &str) -> Vec<u8> {
    [SIGNATURE_CONTEXT, json].concat().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signing_key_from_seed(seed: u8) -> SigningKey {
        SigningKey::from_seed(&[seed; 32]).unwrap()
    }

    fn request_trusting_key(seed: u8) -> NodeListRequest {
        NodeListRequest { nonce: "n-1".into(), key: Some(signing_key_from_seed(seed).public_key()) }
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
            nodes: vec![node; nodes],
        }
    }

    #[test]
    fn list_is_trusted_only_if_the_requested_key_has_signed_it() {
        let body = sample_node_list(1, 1).sign(&signing_key_from_seed(1), &[4, 5, 2].map(signing_key_from_seed));
        let verified = |seed| request_trusting_key(seed).verify_response(body.as_bytes()).unwrap();
        assert_eq!(verified(1).list, sample_node_list(1, 1));
        assert_eq!([1, 2, 3].map(|seed| verified(seed).is_trusted), [true, true, false]);
    }

    #[test]
    fn forged_replayed_and_huge_lists_are_rejected() {
        let verify = |body: String| request_trusting_key(1).verify_response(body.as_bytes());
        assert_eq!(verify(sample_node_list(1, 1).sign(&signing_key_from_seed(2), None)), Err(InvalidNodeList::Forged));
        assert_eq!(
            verify(sample_node_list(1, 1).sign(&signing_key_from_seed(1), None).replace("2.1:", "2.7:")),
            Err(InvalidNodeList::Forged)
        );
        let earlier = NodeList { nonce: "n-0".into(), ..sample_node_list(1, 1) };
        assert_eq!(verify(earlier.sign(&signing_key_from_seed(1), None)), Err(InvalidNodeList::Replayed));
        assert_eq!(
            verify(sample_node_list(1, NODES_PER_LIST_MAX + 1).sign(&signing_key_from_seed(1), None)),
            Err(InvalidNodeList::TooLarge)
        );
        assert_eq!(verify(" ".repeat(SIGNED_LIST_BYTES_MAX + 1)), Err(InvalidNodeList::TooLarge));
        assert!(InvalidNodeList::TooLarge.to_string().ends_with("256 nodes or 131072 bytes"));
    }

    #[test]
    fn truncated_list_is_rejected() {
        let body = sample_node_list(1, 1).sign(&signing_key_from_seed(1), None);
        for length in 0..body.trim_end().len() {
            assert!(request_trusting_key(1).verify_response(&body.as_bytes()[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn list_of_a_later_version_with_more_fields_is_accepted() {
        let json = format!(
            r#"{{"nonce":"n-1","key":"{}","signer":"a","client":"192.0.2.9","new":1,"nodes":[{}]}}"#,
            signing_key_from_seed(1).public_key(),
            r#"{"id":"a","name":"one","address":"192.0.2.1:3142","zone":"z","weight":1000,"signs":true,"new":2}"#
        );
        let body =
            format!("{json}\n{}\n", signing_key_from_seed(1).sign(format!("imirror node list 1\n{json}").as_bytes()));
        assert_eq!(request_trusting_key(1).verify_response(body.as_bytes()).unwrap().list, sample_node_list(1, 1));
    }

    #[test]
    fn request_names_no_key_and_invalid_parameters_are_rejected() {
        assert_eq!(request_trusting_key(1).path_and_query(), "/-/nodes?nonce=n-1");
        let with_key = format!("nonce=n-1&key={}", signing_key_from_seed(1).public_key());
        assert_eq!(NodeListRequest::parse(&with_key), Some(request_trusting_key(1)));
        assert_eq!(NodeListRequest::parse("other=1"), Some(NodeListRequest { nonce: String::new(), key: None }));
        for query in ["nonce=a%0a", "nonce=a&key=b", &format!("nonce={}", "a".repeat(QUERY_PARAMETER_BYTES_MAX + 1))] {
            assert_eq!(NodeListRequest::parse(query), None, "{query}");
        }
    }
}

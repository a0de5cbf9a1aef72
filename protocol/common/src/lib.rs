//! Code that imirror's cache nodes and its client program share: URLs, digests, the signed node list, and the
//! recognition of secrets in URLs. This crate does no I/O.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod build;
pub mod by_digest;
pub mod certificates;
pub mod ciphers;
pub mod digest;
pub mod hashing;
pub mod headers;
pub mod index_page;
pub mod layout;
pub mod node_list;
pub mod privacy;
pub mod proxy_url;
pub mod redirect;
pub mod registry;
pub mod site_key;
pub mod url;

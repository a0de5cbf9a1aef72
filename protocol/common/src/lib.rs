//! The rules that nodes and clients share. This crate does no I/O.

pub mod by_digest;
pub mod certificates;
pub mod digest;
pub mod hashing;
pub mod headers;
pub mod index_page;
pub mod layout;
pub mod node_list;
pub mod privacy;
pub mod redirect;
pub mod registry;
pub mod site_key;
pub mod url;

//! The rules that nodes and clients share. This crate does no I/O.
pub mod node_list;
pub mod site_key;

//! Communication with the other nodes of the site. This crate only performs I/O; `imirror_protocol` makes the
//! decisions.
//!
//! Nodes communicate only over QUIC. If the network blocks UDP, each node serves clients on its own and logs the
//! reason. There is no fallback transport, because it would need its own connection management.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod client_tls;
pub mod declarations;
pub mod description;
pub mod discovery;
mod endpoint;
pub mod identity;
pub mod joining;
pub mod links;
mod liveness;
mod packet_filter;
pub mod queries;
pub mod roster;
mod send_queue;
pub mod site;
pub mod site_keys;
pub mod source;
mod stream_limits;
pub mod transfer;
pub mod web_ui_keys;

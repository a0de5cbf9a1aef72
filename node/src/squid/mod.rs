//! Squid integration: the ICP responder, generated Squid configuration, and the URL rewrite and store ID helper
//! programs. Decisions are pure functions, with a thin layer for sockets and pipes.

pub mod icp;
pub mod lines;
pub mod responder;
pub mod rewrite;
pub mod snippet;
mod socket;
pub mod store_id;
pub mod watch;

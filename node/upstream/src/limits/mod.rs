//! Keeps the node's requests within the limits of each host.
//!
//! `limiter` decides when and how a request is sent, `queue` makes the request wait for that decision, and `dispatch`
//! carries it out. `file_refusal` keeps the refusal of a single file from counting as a limit. `requester` tells the
//! limiter which clients wait for a request, and `order` keeps the requests of each client connection in order.

pub(super) mod dispatch;
mod file_refusal;
pub(super) mod limiter;
pub(super) mod order;
pub(super) mod queue;
pub(super) mod requester;

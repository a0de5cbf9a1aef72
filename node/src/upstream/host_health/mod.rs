//! Tracks which upstream servers are down, busy or slow.
//!
//! `records` stores why a server is avoided, and `outages` contains the rules for avoiding it. `weaknesses` remembers
//! why a mirror is tried later. `probes` and `uplink_check` send test requests.

pub(super) mod outages;
mod probes;
pub(super) mod records;
mod uplink_check;
pub(super) mod weaknesses;

//! Opens connections to upstream servers, and keeps idle ones for reuse.
//!
//! `connect` opens a `stream`: `resolve` finds the addresses, `destination` checks them, `dial` tries them, and `tls`
//! encrypts the connection. `parent` and `parent_limit` handle the parent proxy, and `detour` connects through another
//! server of the site. `pool` holds the idle connections, and `idle` closes them.

pub(super) mod connect;
pub(super) mod destination;
pub(super) mod detour;
mod detour_slots;
pub(super) mod dial;
pub(super) mod idle;
pub(super) mod next_hop;
pub(super) mod parent;
pub(super) mod parent_limit;
pub(super) mod pool;
pub(super) mod read_size;
pub(super) mod resolve;
pub(super) mod stream;
pub(super) mod tls;

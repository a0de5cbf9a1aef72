//! Tests a node with malformed input, damaged disks, and upstream hosts that fail or send wrong bytes.

mod bad_inputs;
mod claims;
mod corrupt_metadata;
mod disk;
mod downloads;
mod forwarding_loops;
mod memory;
mod mirror_fallback;
mod overload;
mod power_cut;
mod shared_digest;
mod soak;
mod store;
mod unstored;
mod uplink;

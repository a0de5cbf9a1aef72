//! The protocol between the nodes of a site, and the decisions that the nodes make.
//!
//! This crate has no I/O, no clock and no source of randomness. The caller supplies the time and a seed, so the same
//! inputs always produce the same bytes. The crate knows nothing about HTTP, packages or files: it identifies an object
//! by a [`Key`] and a node by a [`NodeId`].
#![no_std]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod backoff;
pub mod chains;
mod cluster;
pub mod comparison;
mod dialling;
pub mod download;
pub mod fingerprints;
mod freshness;
mod heads;
mod health;
mod identity;
mod inventory;
mod label;
mod leases;
mod link;
mod membership;
pub mod message;
mod outbox;
mod output;
mod popularity;
mod purge;
mod random;
pub mod rendezvous;
mod replicas;
mod replication;
mod response_times;
mod schedule;
mod time;
pub mod token;
pub mod transfer;
mod uplink;
pub mod wire;
mod zones;

pub use cluster::{Cluster, Config, ConnectionId, Input, MemberStatus, NodeNetworkInfo, Status};
pub use dialling::ExpectedServers;
pub use health::{PeerDownloadPlan, PeerRequestOutcome, SourcePeer};
pub use identity::{Incarnation, Key, NodeId, ObjectVersion};
pub use label::SanitisedText;
pub use link::{NetworkInterface, WORKSTATION_UPLOAD_DIVISOR};
pub use message::MessageTransport;
pub use output::{Output, PeerFault};
pub use popularity::COUNTER_UNITS_PER_REQUEST;
pub use time::Instant;
pub use zones::{DownloadRoute, LeaseRequestDetails, PeerPathStats, SPEED_TEST_BYTES, SPEED_TEST_TIMEOUT};

#[cfg(test)]
mod tests {
    use std::format;
    use std::path::Path;
    use std::string::String;

    /// `no_std` keeps out the standard library. This test also scans the source for APIs that would make runs
    /// nondeterministic, even if a dependency provided them.
    #[test]
    fn source_uses_no_io_or_nondeterministic_api() {
        let forbidden_names = ["std::", "Hash", "thread", "println"]
            .map(|name| format!("{name}{}", if name == "Hash" { "Map" } else { "" }));
        let mut files = 0;
        let mut dirs = std::vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
        while let Some(dir) = dirs.pop() {
            for entry in dir.read_dir().unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                    continue;
                }
                if path.extension().is_none_or(|extension| extension != "rs") || path.ends_with("tests.rs") {
                    continue;
                }
                files += 1;
                let text = std::fs::read_to_string(&path).unwrap();
                let code: String = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default().into();
                for name in &forbidden_names {
                    assert!(!code.contains(name.as_str()), "{} names {name}", path.display());
                }
            }
        }
        assert!(files > 15, "too few source files were found");
    }
}

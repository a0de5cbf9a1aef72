//! Simulates many nodes in virtual time. The nodes run the same state machine as the daemon, with a simulated network,
//! caches and clients. A given seed always reproduces exactly the same run.
#![warn(missing_docs)]

pub mod checks;
pub mod crowd;
pub mod data;
mod download;
pub mod report;
pub mod rng;
pub mod scenarios;
pub mod world;
pub mod zones;

pub use world::{NetworkModel, World};

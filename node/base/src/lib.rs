//! The clock, tasks, errors and settings, which all other crates of the node use. Nothing here is specific to packages.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod config;
pub mod fault;
pub mod os;

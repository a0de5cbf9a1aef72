//! The command line of imirror. ARCHITECTURE.md describes the crates below it, and follows a request through them.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod cli;

//! The imirror daemon and its command line. ARCHITECTURE.md describes each module and follows a request through them.
//!
//! A module can import only the modules that are declared above it. A test enforces this, and checks that the order
//! matches ARCHITECTURE.md.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod os;

pub mod fault;

pub mod config;

pub mod content;

pub mod family;

pub mod rules;

pub mod repository;

pub mod telemetry;

pub mod store;

pub mod cluster;

pub mod upstream;

pub mod mirror_lists;

pub mod fetch;

pub mod snapshots;

pub mod proxy;

pub mod registries;

pub mod python_index;

pub mod logins;

pub mod prefetch;

pub mod squid;

pub mod statistics;

pub mod search;

pub mod web;

pub mod server;

pub mod daemon;

pub mod cli;

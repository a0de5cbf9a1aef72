//! The imirror daemon and its command line. ARCHITECTURE.md describes each module and follows a request through them.
//!
//! A module can import only the modules that are declared above it. A test enforces this, and checks that the order
//! matches ARCHITECTURE.md.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

#[path = "../base/src/os/mod.rs"]
pub mod os;

#[path = "../base/src/fault.rs"]
pub mod fault;

#[path = "../base/src/config/mod.rs"]
pub mod config;

#[path = "../content/src/lib.rs"]
pub mod content;

#[path = "../content/src/family/mod.rs"]
pub mod family;

#[path = "../content/src/rules/mod.rs"]
pub mod rules;

#[path = "../content/src/repository/mod.rs"]
pub mod repository;

#[path = "../telemetry/src/lib.rs"]
pub mod telemetry;

#[path = "../store/src/lib.rs"]
pub mod store;

#[path = "../cluster/src/lib.rs"]
pub mod cluster;

#[path = "../upstream/src/lib.rs"]
pub mod upstream;

#[path = "../upstream/src/mirror_lists/mod.rs"]
pub mod mirror_lists;

#[path = "../fetch/src/lib.rs"]
pub mod fetch;

#[path = "../snapshots/src/lib.rs"]
pub mod snapshots;

#[path = "../proxy/src/lib.rs"]
pub mod proxy;

#[path = "../proxy/src/registries/mod.rs"]
pub mod registries;

#[path = "../proxy/src/python_index/mod.rs"]
pub mod python_index;

#[path = "../proxy/src/logins/mod.rs"]
pub mod logins;

#[path = "../prefetch/src/lib.rs"]
pub mod prefetch;

#[path = "../daemon/src/squid/mod.rs"]
pub mod squid;

#[path = "../daemon/src/statistics/mod.rs"]
pub mod statistics;

#[path = "../daemon/src/search/mod.rs"]
pub mod search;

#[path = "../web/src/lib.rs"]
pub mod web;

#[path = "../server/src/lib.rs"]
pub mod server;

#[path = "../daemon/src/lib.rs"]
pub mod daemon;

pub mod cli;

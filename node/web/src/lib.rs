//! The pages and files that a node serves about itself: the web UI, the HTTP API, the setup script and the binaries.
//! This crate knows nothing about connections or about requests for repository content.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod api;
pub mod assets;
pub mod backend;
pub mod binary;
pub mod endpoint;
pub mod events;
#[cfg(debug_assertions)]
pub mod fixtures;
pub mod queries;
pub mod resolves;
pub mod response;
pub mod setup;
pub mod viewer;
pub mod web_ui;

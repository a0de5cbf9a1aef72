//! The pages and files that a node serves about itself: the web UI, the HTTP API, the setup script and the binaries.
//! This module knows nothing about connections or about requests for repository content.

pub mod api;
pub(crate) mod assets;
pub mod backend;
pub mod binary;
pub mod endpoint;
pub mod events;
#[cfg(debug_assertions)]
pub(crate) mod fixtures;
pub mod queries;
pub(crate) mod resolves;
pub(crate) mod response;
pub mod setup;
pub mod viewer;
pub mod web_ui;

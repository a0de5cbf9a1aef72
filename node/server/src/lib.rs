//! The servers for clients and peers. They parse requests and write responses, and leave caching decisions to other
//! crates.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod admission;
mod body;
pub mod client;
mod client_quota;
mod connection_limit;
mod copying;
pub mod detour;
mod early_requests;
mod fast_path;
pub mod front;
#[doc(hidden)]
pub mod fuzzing;
mod head_timer;
mod hook_urls;
#[cfg(debug_assertions)]
mod in_memory;
mod lists;
mod locations;
mod meter;
mod npm_paths;
mod own_url;
mod peeking_stream;
pub mod peer;
mod pipeline;
mod private_route;
pub mod redirected;
mod routes;
mod run_reports;
mod stale_metadata;
mod upload;
mod upload_limit;
mod workstation_requests;

//! The servers for clients and peers. They parse requests and write responses, and leave caching decisions to other
//! modules.

pub mod api;
mod assets;
pub mod backend;
pub mod binary;
mod body;
pub mod client;
mod client_quota;
mod connection_limit;
pub mod endpoint;
pub mod events;
mod fast_path;
mod freshness;
pub mod front;
#[doc(hidden)]
pub mod fuzzing;
mod head_timer;
pub mod lists;
mod meter;
mod own_url;
mod peeking_stream;
pub mod peer;
mod pipeline;
pub mod queries;
pub mod redirected;
mod repositories_only;
pub(crate) mod response;
mod routes;
pub mod setup;
mod upload;
mod upload_limit;
pub mod web_ui;

//! The servers for clients and peers. They parse requests and write responses, and leave caching decisions to other
//! modules.

mod assets;
mod body;
pub mod client;
mod crowd;
pub mod events;
mod fast_path;
pub mod front;
mod lists;
mod meter;
pub mod page;
pub mod pages;
mod patience;
pub mod peer;
mod pipeline;
pub mod program;
pub mod redirected;
mod routes;
pub mod setup;
mod tap;
mod upload;

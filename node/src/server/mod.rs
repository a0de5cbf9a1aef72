//! The servers for clients and peers: they read requests and write answers, and do not look into the store.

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

//! Decides what a file is and who may get it. This crate sends no requests.
//!
//! The types that identify content are its URL, its digest, and the key under which it is cached and shared. They are
//! defined in the crate that the node shares with the client program.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

pub mod family;
pub mod repository;
pub mod rules;

pub use imirror_common::digest::{Algorithm, Digest};
pub use imirror_common::redirect::is_same_origin;
pub use imirror_common::url::{BadUrl, KeyHash, Url};

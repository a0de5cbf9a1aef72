//! Types that identify content: its URL, its digest, and the key under which it is cached and shared. They are defined
//! in the crate that the node shares with the client program.

pub use imirror_common::digest::{Algorithm, Digest};
pub use imirror_common::redirect::is_same_origin;
pub use imirror_common::url::{BadUrl, KeyHash, Url};

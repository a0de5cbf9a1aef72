//! Types that identify content: its URL, its digest, and the key under which it is cached and shared. This module does
//! no I/O.

mod digest;
mod url;

pub use digest::{Algorithm, Digest};
pub use url::{BadUrl, KeyHash, Url};

//! Sends requests on an open connection: one at a time with HTTP/1.1 (`exchange`), several at a time with HTTP/1.1
//! (`pipelining`), or with HTTP/2 (`http2`).

pub(super) mod exchange;
pub(super) mod http2;
pub(super) mod pipelining;

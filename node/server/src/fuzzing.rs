//! The parsers that are public only for the fuzz targets in `tests/fuzz`.

pub use super::fast_path::FastPathRequest;
pub use super::front::exchange::MessageBoundaryTracker;
pub use super::front::head::RawMessageHeaders;

//! The parsers that are public only for the fuzz targets in `tests/fuzz`.

pub use super::fast_path::FastPathRequest;
pub use super::front::exchange::MessageBoundaryTracker;
pub use super::front::head::RawMessageHeaders;
pub use crate::family::pdiff::{PatchList, PatchedReader};
pub use crate::family::tar::for_each_file as for_each_tar_file;
pub use crate::repository::zchunk::ZchunkReader;

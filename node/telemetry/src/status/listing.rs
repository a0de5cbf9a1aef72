//! The query and the result of `imirror list` and `/-/api/list`. The JSON field names are a stable public interface.

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

/// The column by which cached files are sorted. By default, names are sorted in ascending order, and all other columns
/// in descending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum FileSortOrder {
    Name,
    Size,
    Copies,
    Hits,
    #[default]
    LastUsed,
}

impl FileSortOrder {
    /// Returns the name of the order on the command line and in URLs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Size => "size",
            Self::Copies => "copies",
            Self::Hits => "hits",
            Self::LastUsed => "last-used",
        }
    }
}

/// The filter, sort order and limit for listing the files that the site has cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileListQuery {
    /// A name or a part of a URL. An empty pattern matches all files.
    pub pattern: String,
    pub order: FileSortOrder,
    pub is_reversed: bool,
    /// The maximum number of files to return, up to [`Self::FILE_LIMIT_MAX`].
    pub limit: usize,
}

impl FileListQuery {
    pub const DEFAULT_FILE_LIMIT: usize = 100;

    /// The maximum number of files in a listing. Each node sends its matching files to the queried node in one message,
    /// which can hold this many.
    pub const FILE_LIMIT_MAX: usize = 1000;
}

impl Default for FileListQuery {
    fn default() -> Self {
        Self {
            pattern: String::new(),
            order: FileSortOrder::default(),
            is_reversed: false,
            limit: Self::DEFAULT_FILE_LIMIT,
        }
    }
}

/// The cached files that match a [`FileListQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileListing {
    pub files: Vec<CachedFile>,
    /// The number of matching files, including those beyond the limit. A file counts once, however many copies it has.
    pub total: u64,
    /// Whether `total` is exact. If several nodes have sent only their first matches, files that are cached on more
    /// than one node cannot all be recognised, and `total` is only a lower bound.
    pub is_total_exact: bool,
    /// The nodes whose files are missing from the result, because they are down or did not respond.
    pub unanswered: Vec<String>,
}

/// A file that at least one node has cached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedFile {
    /// The file name, or a description such as `team/app layer 0123456789ab`.
    pub name: String,
    pub url: String,
    pub bytes: u64,
    /// The number of running nodes that have the file.
    pub copies: u64,
    /// The number of client requests that the nodes with this file have served without a download from upstream.
    pub hits: u64,
    #[serde(with = "super::rfc3339")]
    pub last_used: Timestamp,
}

impl FileListing {
    /// Returns sentences that tell the user which files are missing from the listing, and why.
    pub fn describe_omitted_files(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        if self.total > self.files.len() as u64 || !self.is_total_exact {
            let bound = if self.is_total_exact { "" } else { "at least " };
            sentences.push(format!("Showing {} of {bound}{} files.", self.files.len(), self.total));
        }
        if !self.unanswered.is_empty() {
            let nodes = self.unanswered.join(", ");
            sentences.push(format!(
                "The files of these nodes are missing, because they are down or did not respond: {nodes}."
            ));
        }
        sentences
    }
}

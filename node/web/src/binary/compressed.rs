//! Compresses binaries for download. The format is gzip, because nearly every client can unpack it. A binary is
//! compressed when a client first requests it, so a node that sets up no clients spends no time or memory on this.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use imirror_base::os::tasks;
use tokio::sync::Mutex;

/// The first client waits for the compression. The default level takes twice as long and saves only 7 % more.
const COMPRESSION_LEVEL: Compression = Compression::new(2);

/// How long a compressed binary stays in memory. The clients of a rollout share one copy, and no client can make the
/// node compress a binary more often than this.
const RETENTION: Duration = Duration::from_secs(600);

/// The recently compressed binaries, by the SHA-256 of their uncompressed content.
#[derive(Default)]
pub(super) struct CompressedBinaries(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl CompressedBinaries {
    /// Returns the compressed binary with this checksum. If there is none, calls `read` on a blocking thread and
    /// compresses the result. Concurrent requests wait for that, and it is completed even if its client disconnects.
    pub(super) async fn get(
        &self,
        sha256: String,
        read: impl FnOnce() -> io::Result<Bytes> + Send + 'static,
    ) -> io::Result<Bytes> {
        let mut binaries = self.0.clone().lock_owned().await;
        if let Some(compressed) = binaries.get(&sha256) {
            return Ok(compressed.clone());
        }
        let shared = self.0.clone();
        let compress = move || {
            let mut encoder = GzEncoder::new(Vec::new(), COMPRESSION_LEVEL);
            encoder.write_all(&read()?)?;
            let compressed = Bytes::from(encoder.finish()?.into_boxed_slice());
            binaries.insert(sha256.clone(), compressed.clone());
            tasks::spawn("free a compressed binary", async move {
                tokio::time::sleep(RETENTION).await;
                shared.lock().await.remove(&sha256);
            });
            Ok(compressed)
        };
        tasks::run_blocking("compress a binary", compress).await?
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn binary_is_compressed_once_and_freed_later() {
        let binaries = CompressedBinaries::default();
        let content = Bytes::from(vec![7; 100_000]);
        let get = |content: io::Result<Bytes>| binaries.get("00ff".into(), || content);
        let unreadable = || Err(io::ErrorKind::NotFound.into());
        let (first, second) = tokio::join!(get(Ok(content.clone())), get(unreadable()));
        let first = first.unwrap();
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&first[..]).read_to_end(&mut unpacked).unwrap();
        assert!(unpacked == content && first.len() < 1000 && second.unwrap() == first);
        tokio::time::sleep(RETENTION * 2).await;
        assert!(get(unreadable()).await.is_err());
    }
}

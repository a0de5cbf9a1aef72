//! Verifies the digest of content that is streamed to a client without being cached.

use std::io::{self, Write};

use flate2::write::MultiGzDecoder;
use http::header::CONTENT_ENCODING;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::tasks;
use imirror_content::Digest;
use imirror_store::{DigestHasher, NewObjectMetadata};

/// Computes the digest of a response body.
pub(super) struct StreamVerifier {
    expected: Digest,
    raw: DigestHasher,
    /// Hashes the decoded body, which is what the client keeps if a server has compressed the file with gzip although
    /// the node requested no encoding. `None` if the body is not labelled as gzip or cannot be decoded.
    decoded: Option<MultiGzDecoder<HashingSink>>,
}

struct HashingSink(DigestHasher);

impl Write for HashingSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl StreamVerifier {
    /// Returns `None` if no digest is expected.
    pub(super) fn new(metadata: &NewObjectMetadata) -> Option<Self> {
        let expected = metadata.digest.clone()?;
        let hasher = || DigestHasher::new(expected.algorithm());
        let coding = metadata.head.headers.get(CONTENT_ENCODING).map_or(&b""[..], |coding| coding.as_bytes());
        let is_gzip = coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip");
        Some(Self { raw: hasher(), decoded: is_gzip.then(|| MultiGzDecoder::new(HashingSink(hasher()))), expected })
    }

    /// Hashes the next bytes of the body.
    pub(super) fn update(&mut self, chunk: &[u8]) {
        let decompresses = self.decoded.is_some() || !self.expected.identifies_exact_bytes();
        let mut hash = || {
            self.raw.update(chunk);
            self.decoded.take_if(|decoder| decoder.write_all(chunk).is_err());
        };
        // Decompressed content can be a thousand times larger than the chunk, so hashing it may block the thread.
        if decompresses { tasks::block_in_place(hash) } else { hash() }
    }

    /// Compares the digest of the whole body, which came from `host`, with the expected digest.
    ///
    /// # Errors
    /// Fails with `WrongDigest` if neither the raw nor the decoded body matches.
    pub(super) fn finish(self, host: &str) -> Result<(), Fault> {
        let actual = self.raw.finish();
        let decoded = self.decoded.and_then(|decoder| decoder.finish().ok()).map(|sink| sink.0.finish());
        if *actual == *self.expected.bytes() || decoded.as_deref() == Some(self.expected.bytes()) {
            return Ok(());
        }
        let got = Digest::new(self.expected.algorithm(), &actual).map(|actual| actual.to_string()).unwrap_or_default();
        Err(Fault::new(Cause::WrongDigest {
            host: host.into(),
            expected: self.expected.to_string().into(),
            got: got.into(),
        }))
    }
}

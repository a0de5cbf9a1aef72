//! Decompresses repository metadata. The format is detected from the first bytes, because file names are unreliable.

use std::io::{self, BufRead, BufReader, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use liblzma::bufread::XzDecoder;
use liblzma::stream::Stream;

use super::zchunk::{self, ZchunkReader};

/// Memory limit for the xz decompressor, in bytes.
const XZ_MEMORY_BYTES_MAX: u64 = 160 * 1024 * 1024;

/// Base-2 logarithm of the largest accepted zstd window, which is 128 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// Decompresses gzip, bzip2, xz, zstd and zchunk, and passes other input through unchanged. Concatenated streams are
/// supported for all formats except zchunk.
///
/// # Errors
/// Reading fails if the input is corrupt or the output exceeds `max_bytes` bytes.
pub(super) fn decompress<'r>(input: impl Read + 'r, max_bytes: u64) -> io::Result<impl Read + 'r> {
    let mut input = BufReader::with_capacity(256 * 1024, input);
    let decompressed: Box<dyn Read + 'r> = match input.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(input)),
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, ..] => Box::new(MultiBzDecoder::new(input)),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            let stream = Stream::new_stream_decoder(XZ_MEMORY_BYTES_MAX, liblzma::stream::CONCATENATED)?;
            Box::new(XzDecoder::new_stream(input, stream))
        }
        // These are the magic numbers of a regular and a skippable zstd frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(input)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        start if start.starts_with(zchunk::MAGIC) => Box::new(ZchunkReader::new(input)?),
        _ => Box::new(input),
    };
    Ok(SizeLimitedReader { inner: decompressed, remaining: max_bytes, max_bytes })
}

/// A reader that fails when its limit is exceeded. `Take` would silently report the end of the file instead.
struct SizeLimitedReader<R> {
    inner: R,
    remaining: u64,
    max_bytes: u64,
}

impl<R: Read> Read for SizeLimitedReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buf)?;
        self.remaining = self.remaining.checked_sub(read as u64).ok_or_else(|| {
            io::Error::other(format!("the decompressed repository metadata exceeds {} bytes", self.max_bytes))
        })?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn compressible_sample_text() -> Vec<u8> {
        (0..40_000u32).flat_map(|i| format!("line {}\n", i % 977).into_bytes()).collect()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn xz(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = liblzma::write::XzEncoder::new(Vec::new(), 6);
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn bzip2(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn decompress_all(bytes: &[u8], max_bytes: u64) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        decompress(bytes, max_bytes)?.read_to_end(&mut out)?;
        Ok(out)
    }

    #[test]
    fn compression_is_detected_from_magic_bytes() {
        let text = compressible_sample_text();
        let zstd = zstd::encode_all(&text[..], 3).unwrap();
        for compressed in [text.clone(), gzip(&text), bzip2(&text), xz(&text), zstd] {
            assert_eq!(decompress_all(&compressed, text.len() as u64).unwrap(), text);
            assert!(decompress_all(&compressed, text.len() as u64 - 1).is_err(), "the size limit is exceeded");
            let twice = [&compressed[..], &compressed].concat();
            assert_eq!(decompress_all(&twice, 1 << 30).unwrap().len(), 2 * text.len());
        }
        let zck = zchunk::tests::build_zchunk_file(0, true, &[b"", &text[..100], &text[100..]]);
        assert_eq!(decompress_all(&zck, text.len() as u64).unwrap(), text);
        let limit = text.len() as u64 - 1;
        assert!(decompress_all(&zck, limit).unwrap_err().to_string().ends_with(&format!("exceeds {limit} bytes")));
        assert_eq!(decompress_all(b"", 0).unwrap(), b"");
    }

    #[test]
    fn truncated_input_is_an_error() {
        let text = compressible_sample_text();
        for compressed in [gzip(&text), bzip2(&text), xz(&text), zstd::encode_all(&text[..], 3).unwrap()] {
            assert!(decompress_all(&compressed[..compressed.len() / 2], 1 << 30).is_err());
        }
    }
}

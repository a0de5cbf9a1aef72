//! Code that several fuzz targets share.

use std::cell::OnceCell;
use std::io::{self, Read};
use std::pin::pin;
use std::task::{Context, Waker};

use http::request::Parts;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

/// The size of a tar header in bytes. A file's content is padded to a multiple of this size.
pub const TAR_BLOCK_BYTES: usize = 512;

/// The entry point of a target that was built without libFuzzer, for example by `cargo build`.
pub fn main() {
    eprintln!("This fuzz target was built without libFuzzer. Run it with tests/fuzz/run.");
    std::process::exit(2);
}

/// Returns the size of the pieces into which a target splits `input`, from 1 to 16 bytes. The size depends on the
/// input's length, so that the fuzzer varies it.
pub fn piece_size(input: &[u8]) -> usize {
    input.len() % 16 + 1
}

/// A reader that returns its input in pieces of at most [`piece_size`] bytes.
pub struct SplitReader<'a> {
    rest: &'a [u8],
    piece_size: usize,
}

impl<'a> SplitReader<'a> {
    pub fn new(input: &'a [u8]) -> Self {
        Self { rest: input, piece_size: piece_size(input) }
    }
}

impl Read for SplitReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = buffer.len().min(self.piece_size);
        self.rest.read(&mut buffer[..len])
    }
}

/// Returns the first request in `input` as hyper's server parses it, or `None` if the request or its body is invalid or
/// incomplete.
pub fn parse_with_hyper(input: &[u8]) -> Option<Parts> {
    let parsed = OnceCell::new();
    {
        let service = service_fn(|request: Request<Incoming>| async {
            let (parts, body) = request.into_parts();
            if body.collect().await.is_ok() {
                parsed.get_or_init(|| parts);
            }
            Err::<Response<String>, _>("only the first request is needed")
        });
        let stream = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
        let mut connection = pin!(http1::Builder::new().half_close(true).serve_connection(stream, service));
        while connection.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {}
    }
    parsed.into_inner()
}

/// Asserts that hyper needs exactly the first `len` bytes of `input` for a request.
pub fn assert_hyper_ends_request_at(input: &[u8], len: usize) {
    assert!(parse_with_hyper(&input[..len]).is_some(), "hyper does not accept the first {len} bytes");
    assert!(parse_with_hyper(&input[..len - 1]).is_none(), "hyper needs fewer than {len} bytes");
}

/// Builds a tar archive with one file, whose `path` has at most 100 bytes.
pub fn tar_archive(path: &str, content: &[u8]) -> Vec<u8> {
    let mut header = [0; TAR_BLOCK_BYTES];
    header[..path.len()].copy_from_slice(path.as_bytes());
    header[124..135].copy_from_slice(format!("{:011o}", content.len()).as_bytes());
    set_tar_checksum(&mut header);
    let mut archive = [&header, content].concat();
    archive.resize(archive.len().next_multiple_of(TAR_BLOCK_BYTES), 0);
    archive
}

/// Writes the correct checksum into a tar header.
pub fn set_tar_checksum(header: &mut [u8; TAR_BLOCK_BYTES]) {
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().copied().map(u32::from).sum();
    header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
}

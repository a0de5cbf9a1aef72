//! Checks the reader for zchunk files.
#![cfg_attr(fuzzing, no_main)]

use std::io::Read;

use imirror_content::repository::zchunk::ZchunkReader;
use imirror_fuzz::SplitReader;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;

/// The reader leaves it to its caller to limit the size of the output.
const OUTPUT_BYTES_MAX: u64 = 1024 * 1024;

fuzz_target!(|input: &[u8]| {
    let mut unread = input;
    let content = decompress(&mut unread);
    assert_eq!(decompress(SplitReader::new(input)), content);
    if content.is_some() {
        let len = input.len() - unread.len();
        assert_eq!(decompress(&input[..len - 1]), None, "a truncated file was accepted");
    }
});

fn decompress(file: impl Read) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    ZchunkReader::new(file).ok()?.take(OUTPUT_BYTES_MAX).read_to_end(&mut content).ok()?;
    Some(content)
}

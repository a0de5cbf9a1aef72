//! Checks the reader for tar archives.
#![cfg_attr(fuzzing, no_main)]

use std::io::{BufRead, BufReader, Read};

use imirror_content::family::tar::for_each_file;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_fuzz::{SplitReader, TAR_BLOCK_BYTES, set_tar_checksum, tar_archive};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    assert_eq!(read_files(&tar_archive("a", input)[..], u64::MAX), (vec!["a".into()], vec![input.to_vec()], true));

    // Nearly every mutation of a header invalidates its checksum, so repair the headers that have the magic bytes.
    let mut archive = input.to_vec();
    let (blocks, _) = archive.as_chunks_mut::<TAR_BLOCK_BYTES>();
    blocks.iter_mut().filter(|block| block[257..].starts_with(b"ustar")).for_each(set_tar_checksum);

    let files = read_files(&archive[..], u64::MAX);
    assert_eq!(read_files(BufReader::new(SplitReader::new(&archive)), u64::MAX), files);
    let (paths, _, is_valid) = files;
    assert!(!is_valid || archive.len().is_multiple_of(TAR_BLOCK_BYTES), "a truncated archive was accepted");
    let no_contents = vec![Vec::new(); paths.len()];
    assert_eq!(read_files(&archive[..], 0), (paths, no_contents, is_valid));
});

/// Returns the files' paths, the first `bytes_per_file` bytes of each file, and whether the whole archive is valid.
fn read_files(archive: impl BufRead, bytes_per_file: u64) -> (Vec<String>, Vec<Vec<u8>>, bool) {
    let mut paths = Vec::new();
    let mut contents = Vec::new();
    let result = for_each_file(archive, |path, file| {
        let mut content = Vec::new();
        file.take(bytes_per_file).read_to_end(&mut content)?;
        paths.push(path.to_owned());
        contents.push(content);
        Ok(())
    });
    (paths, contents, result.is_ok())
}

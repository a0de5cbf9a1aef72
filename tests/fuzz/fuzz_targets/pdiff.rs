//! Checks the parser for `Packages.diff/Index`, and the reader that applies a patch (pdiff) to a package index.
#![cfg_attr(fuzzing, no_main)]

use std::io::{BufReader, Read};

use hyper::body::Bytes;
use imirror_content::family::pdiff::{PatchList, PatchedReader};
use imirror_fuzz::SplitReader;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    if let Ok(list) = PatchList::parse(input) {
        for patch in list.upgrade_paths().flat_map(|(_, patches)| patches) {
            assert!(!patch.file_name.contains(['/', '%', '?', '#']), "{} is not a plain file name", patch.file_name);
        }
    }
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let (patch, index) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let patched = apply(index, patch);
    assert_eq!(apply(SplitReader::new(index), patch), patched);
    if patched.is_some() {
        assert_eq!(patched, apply_as_ed_does(index, patch));
    }
});

fn apply(index: impl Read, patch: &[u8]) -> Option<Vec<u8>> {
    let mut patched = Vec::new();
    PatchedReader::new(BufReader::new(index), &Bytes::copy_from_slice(patch)).ok()?.read_to_end(&mut patched).ok()?;
    Some(patched)
}

/// Applies the patch's ed commands in order to a list of lines. This is the reference for the streaming reader.
fn apply_as_ed_does(index: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    let split_lines = |text| <[u8]>::split_inclusive(text, |byte| *byte == b'\n');
    let mut lines: Vec<_> = split_lines(index).collect();
    let mut patch = split_lines(patch);
    while let Some(command) = patch.next() {
        let (action, address) = command.trim_ascii_end().split_last()?;
        let mut numbers = str::from_utf8(address).ok()?.split(',').map(|number| number.parse::<usize>().ok());
        let first = numbers.next()??;
        let last = numbers.next().unwrap_or(Some(first)).filter(|last| *last <= lines.len())?;
        let text: Vec<_> = match action {
            b'd' => Vec::new(),
            _ => patch.by_ref().take_while(|line| !matches!(*line, b".\n" | b".")).collect(),
        };
        lines.splice(if *action == b'a' { last..last } else { first - 1..last }, text);
    }
    Some(lines.concat())
}

//! The entry point of the `imirror` binary. All other code is in the library.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    imirror_common::build::set_commit(imirror_commit::source_commit!());
    imirror::cli::main()
}

//! End-to-end tests of the real binary. They form one test executable with a directory for each subject.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods)] // Other processes are waited for on the real clock.

mod administration;
mod caching;
mod clustering;
mod deployment;
mod ecosystems;
mod package_managers;
mod prefetching;
mod reference;
mod releases;
mod robustness;
mod setup_command;
mod source_checks;

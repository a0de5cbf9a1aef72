//! The client program, `imirror client`, and the scripts that set up package managers.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod build_step;
pub mod cli;
mod hosts_file;
pub mod nodes;
pub mod proxy;
mod relay;
pub mod scripts;
mod tools;

/// The directory in which the setup script installs its own files.
const INSTALL_DIRECTORY: &str = "/usr/local/lib/imirror";

/// The path of the installed binary. It is not under `lib`, because SELinux denies network access to a service whose
/// binary is labelled as a library.
const INSTALLED_BINARY_PATH: &str = "/usr/local/libexec/imirror/imirror";

/// The address on which the local proxy listens, as the setup writes it into the settings of podman, pip and the other
/// tools.
const PROXY_ADDRESS: &str = "127.0.0.1:3143";

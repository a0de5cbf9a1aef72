//! The interface to the operating system: clocks, randomness, tasks, memory mappings and raw sockets. The rest of the
//! node uses these facilities only through this module, which contains nothing specific to packages.

pub mod clock;
pub mod data_dirs;
pub mod disk;
pub mod entropy;
pub mod files;
pub mod hedge;
pub mod limits;
pub mod load;
pub mod mapping;
pub mod net;
pub mod netlink;
mod optional_tls;
pub mod process;
pub mod rate;
pub mod routing;
pub mod sendfile;
#[cfg(debug_assertions)]
pub mod simulation;
pub mod tasks;
pub mod terminal;
pub mod turns;
pub mod workers;

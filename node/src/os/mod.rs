//! The interface to the operating system: clocks, randomness, tasks, memory mappings and raw sockets. Other modules
//! access these only through this module, which has no knowledge of packages.

pub mod clock;
pub mod disk;
pub mod entropy;
pub mod hedge;
pub mod limits;
pub mod load;
pub mod mapping;
pub mod net;
pub mod netlink;
pub mod process;
pub mod rate;
pub mod sendfile;
pub mod tasks;
pub mod workers;

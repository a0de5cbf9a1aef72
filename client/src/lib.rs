//! The client program, `imirror client`, and the scripts that set up package managers.

pub mod cli;
pub mod nodes;
pub mod proxy;
pub mod scripts;
mod tools;

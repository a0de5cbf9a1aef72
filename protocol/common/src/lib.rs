//! The rules that nodes and clients share. This crate does no I/O.

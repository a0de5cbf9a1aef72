//! Tests of the whole proxy, against mock nodes and origins on the loopback interface.

mod connections;
mod deadline;
mod delivery;
mod images;
mod languages;
mod mock;
mod ostree;
mod python;
mod snaps;

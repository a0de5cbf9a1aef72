//! Tests sites of several nodes: discovery, transfers between peers, zones and workstations.

mod ageing;
mod combined_failures;
mod corrupt_peer;
mod crowds;
mod discovery;
pub(crate) mod following;
mod lan;
pub(crate) mod lan_site;
mod multi_source;
mod new_node;
pub(crate) mod site;
mod slow_links;
pub(crate) mod workstations;
mod zones;

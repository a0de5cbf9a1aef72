//! Tests sites of several nodes: discovery, transfers between peers, zones and workstations.

mod ageing;
mod combined_failures;
mod corrupt_peer;
mod crowds;
mod discovery;
mod fixtures;
mod following;
mod lan;
mod lan_site;
mod multi_source;
mod new_node;
mod outages;
mod site;
mod slow_links;
mod workstation_token;
mod workstations;
mod zones;

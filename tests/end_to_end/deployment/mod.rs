//! Tests imirror's own packages, the installation of a node, and its use with Squid.

mod faulty_node;
mod first_node;
mod hardened_site;
mod icp;
mod install;
mod packages;
mod service_users;
mod squid;
mod squid_load;

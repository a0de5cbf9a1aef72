//! Tests imirror's own packages, the installation of a node, and its use with Squid.

mod faulty_node;
mod first_node;
mod hardened_site;
mod icp;
mod install;
mod login_command;
mod numbered_packages;
mod package_fixture;
mod packages;
mod publisher;
mod service_users;
mod squid;
mod squid_load;

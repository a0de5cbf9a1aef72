//! Tests the client setup command, and the hooks that it installs.

mod builds;
mod fixtures;
mod private_link;
mod relay;
mod setup;
mod setup_dnf;
mod setup_fallback;
mod setup_hooks;
mod setup_interrupted;
mod setup_logins;
mod setup_old_copies;
mod setup_parallel;
mod setup_proxy;
mod setup_recipes;
mod setup_report;
mod setup_round_trips;
mod setup_services;
mod setup_subcommands;
mod setup_tools;
mod setup_wrappers;
mod unreachable_nodes;

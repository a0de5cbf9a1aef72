//! Turns the node's role into ordinary settings, so that the components need not know what a workstation is.
//!
//! # A workstation
//!
//! 1. `config/load.rs` lowers the defaults, and this module turns the role into ordinary settings such as trust and the
//!    upload limit. The modules that handle requests do not know the role. `cli/install/workstation.rs` sets up the
//!    machine's package managers.
//! 2. Peers may supply only content with a known digest, which `snapshots/src/indexes/mod.rs` looks up if the package
//!    manager has not requested the index.
//! 3. `protocol/src/cluster/workstations.rs` decides which server downloads for a workstation, and
//!    `server/src/workstation_requests.rs` what that server accepts.
//! 4. Servers watch each other with SWIM's probes and gossip. A pair of nodes that includes a workstation uses neither,
//!    so that an idle machine can sleep. `protocol/src/cluster/presence.rs` pings such peers when a download begins,
//!    and `cluster/src/site/roaming.rs` reports suspensions and new networks.

use std::time::Duration;

use imirror_base::config::Config;
use imirror_cluster::site::NetworkSettings;
use imirror_server::peer::TransferLimits;

/// The components' settings that depend on the `role` key.
pub(super) struct RoleSettings {
    pub(super) trusts_peers: bool,
    pub(super) network: NetworkSettings,
    pub(super) transfers: TransferLimits,
}

impl RoleSettings {
    pub(super) fn new(config: &Config) -> Self {
        if config.is_workstation() { Self::workstation() } else { Self::server() }
    }

    fn server() -> Self {
        Self { trusts_peers: true, network: NetworkSettings::default(), transfers: TransferLimits::default() }
    }

    fn workstation() -> Self {
        Self {
            // Any user of another workstation may be root there.
            trusts_peers: false,
            network: NetworkSettings {
                serves_other_machines: false,
                // Keep-alive packets between all pairs of workstations would grow with the square of their number.
                is_silent_while_idle: true,
                searches_on_demand: true,
                // The interval is long, so that the CPU of an idle machine sleeps.
                load_report_interval: Duration::from_secs(10),
            },
            transfers: TransferLimits {
                limits_upload_rate: true,
                serves_other_zones: false,
                ..TransferLimits::default()
            },
        }
    }
}

//! Turns the node's role into ordinary settings, so that the components need not know what a workstation is.

use std::time::Duration;

use crate::cluster::site::NetworkSettings;
use crate::config::Config;
use crate::server::peer::TransferLimits;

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
                server_wait: Some(Duration::from_secs(1)),
                ..TransferLimits::default()
            },
        }
    }
}

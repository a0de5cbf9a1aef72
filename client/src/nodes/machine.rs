//! Identifies this machine to its node, so that the machine keeps its row in the list of clients when its address
//! changes. The token is derived at each run and never stored, because a disk image would copy it.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use imirror_common::node_list::{HOST_NAME_HEADER, MACHINE_PATH, SYSTEM_HEADER, machine_id_of_token};
use imirror_common::site_key::SiteKey;
use ring::hmac;

use super::probes::AddressProbes;
use super::transport::Transport;

/// How long a run waits for the node to record the token. After a failure, the next run sends the token again.
pub(super) const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(200);

/// The machine that a node currently associates with this machine's address.
#[derive(Debug, Clone)]
pub(super) struct RecordedMachine {
    pub(super) node: SocketAddr,
    pub(super) id: String,
}

impl RecordedMachine {
    /// Sends this machine's `token` to the node, unless the node has already recorded it.
    pub(super) fn correct(&self, transport: &mut impl Transport, token: &str, timeout: Duration) {
        if self.id == machine_id_of_token(token) {
            return;
        }
        let mut probes = AddressProbes::new(Some(format!("{MACHINE_PATH}?{token}")));
        let deadline = transport.now() + timeout;
        probes.start(transport, self.node);
        while probes.has_pending_probes() && probes.now < deadline {
            probes.wait(transport, deadline, |_| Ok(()));
        }
    }
}

/// Returns the header line with the name of this machine's system, which the requests of apt, pacman and apk do not reveal.
pub(super) fn system_header() -> Option<String> {
    let os_release = fs::read_to_string("/etc/os-release").ok()?;
    let name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="))?.trim_matches(['"', '\'']);
    name.bytes().all(|byte| matches!(byte, b' '..=b'~')).then(|| format!("{SYSTEM_HEADER}: {name}\r\n"))
}

/// Returns the header line with this machine's host name if `target` carries its token.
pub(super) fn host_name_header(target: &str) -> Option<String> {
    let system = target.starts_with(MACHINE_PATH).then(rustix::system::uname)?;
    let name = system.nodename().to_str().ok()?;
    let is_useful = name.bytes().all(|byte| byte.is_ascii_graphic()) && !name.starts_with("localhost");
    is_useful.then(|| format!("{HOST_NAME_HEADER}: {name}\r\n"))
}

/// Network interfaces, ordered by how likely they are to stay with a machine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum InterfaceKind {
    BuiltIn,
    Usb,
    Container,
}

/// Returns the token of the system under `root` for one site. Clones often share `/etc/machine-id`, so a hardware
/// address is included. A container without a machine ID has no token, because each start would add a row.
pub(super) fn derive_machine_token(root: &Path, site: SiteKey) -> Option<String> {
    let machine_id = fs::read_to_string(root.join("etc/machine-id")).unwrap_or_default();
    let (kind, address) = find_hardware_address(root).unwrap_or((InterfaceKind::Container, String::new()));
    if machine_id.trim().is_empty() && kind == InterfaceKind::Container {
        return None;
    }
    let key = hmac::Key::new(hmac::HMAC_SHA256, (machine_id + &address).as_bytes());
    Some(URL_SAFE_NO_PAD.encode(hmac::sign(&key, format!("imirror machine {site}").as_bytes())))
}

/// Returns the hardware address of the most permanent interface, whether or not that interface is in use.
fn find_hardware_address(root: &Path) -> Option<(InterfaceKind, String)> {
    let interfaces = fs::read_dir(root.join("sys/class/net")).ok()?.flatten().filter_map(|entry| {
        let device = fs::read_link(entry.path()).ok()?;
        let kind = match device.to_str()? {
            device if device.contains("/usb") => InterfaceKind::Usb,
            device if !device.contains("/virtual/") => InterfaceKind::BuiltIn,
            device if device.ends_with("/eth0") || device.ends_with("/host0") => InterfaceKind::Container,
            // Bridges and tunnels come and go.
            _ => return None,
        };
        Some((kind, entry.path()))
    });
    let (kind, path) = interfaces.min()?;
    // The current address of a Wi-Fi interface is often random, but its radio keeps the permanent one.
    let address = ["phy80211/macaddress", "address"].iter().find_map(|name| fs::read_to_string(path.join(name)).ok());
    Some((kind, address?))
}

#[cfg(test)]
mod tests {
    use imirror_common::site_key::SigningKey;

    use super::*;

    fn token(site: u8, machine_id: &str, interfaces: &[(&str, &str)]) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        let directory = |path: &str| {
            fs::create_dir_all(root.path().join(path)).unwrap();
            root.path().join(path)
        };
        fs::write(directory("etc").join("machine-id"), machine_id).unwrap();
        for (device, address) in interfaces {
            let device = directory(device);
            fs::write(device.join("address"), address).unwrap();
            std::os::unix::fs::symlink(&device, directory("sys/class/net").join(device.file_name().unwrap())).unwrap();
        }
        derive_machine_token(root.path(), SigningKey::from_seed(&[site; 32]).unwrap().public_key())
    }

    #[test]
    fn token_differs_between_clones_and_sites_but_ignores_docks_and_bridges() {
        let card = ("pci/wlan0", "1");
        let own = token(1, "a", &[card]);
        assert_eq!(own, token(1, "a", &[card, ("pci/usb1/enx0", "2"), ("virtual/br0", "3")]));
        for other in [token(2, "a", &[card]), token(1, "", &[card]), token(1, "a", &[("pci/wlan0", "2")])] {
            assert!(other.is_some() && other != own);
        }
        assert_ne!(token(1, "a", &[("virtual/eth0", "1")]), token(1, "a", &[("virtual/eth0", "2")]));
        assert_eq!(token(1, "", &[("virtual/eth0", "1")]), None);
    }
}

//! Reads `/etc/hosts`. If this machine gives a host another address than a node does, the node would download from
//! another server. `scripts/shared/hosts.sh` implements the same rule for the hooks.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

pub(crate) const HOSTS_FILE_PATH: &str = "/etc/hosts";

/// The largest public block lists have about half this size.
const HOSTS_FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns the addresses that the hosts file at `path` has for `host`, as they are written there.
pub(crate) fn addresses_in_hosts_file(path: &Path, host: &str) -> Vec<String> {
    let Ok(file) = File::open(path) else { return Vec::new() };
    let lines = BufReader::new(file.take(HOSTS_FILE_BYTES_MAX)).split(b'\n').map_while(Result::ok);
    let address_in = |line: Vec<u8>| {
        let line = String::from_utf8_lossy(&line);
        let mut words = line.split('#').next()?.split_ascii_whitespace();
        let address = words.next()?;
        words.any(|name| name.eq_ignore_ascii_case(host)).then(|| address.to_owned())
    };
    lines.filter_map(address_in).collect()
}

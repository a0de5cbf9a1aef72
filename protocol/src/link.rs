//! What a node's network interface permits. These rates are upper bounds, which only a measurement can lower.

/// The assumed speed of an interface that reports none, such as a virtual one, in Mbit/s.
pub(crate) const ASSUMED_INTERFACE_MBITS: u32 = 1000;

/// The assumed rate of a transfer from a wireless machine, in Mbit/s. It ranks such a machine below a workstation with
/// Fast Ethernet, and above one with 10 Mbit/s.
const WIRELESS_SEND_MBITS: u64 = 25;

/// The assumed rate of all hops of a wireless chain together, in Mbit/s. Each hop crosses a channel of 100 Mbit/s twice.
const WIRELESS_CHAIN_MBITS: u64 = 50;

const BYTES_PER_MEGABIT: u64 = 125_000;

/// A workstation uploads at no more than its interface's speed divided by this.
pub const WORKSTATION_UPLOAD_DIVISOR: u64 = 2;

/// The network interface through which a node reaches its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkInterface {
    /// The speed in Mbit/s, if the interface reports one.
    pub speed: Option<u32>,
    /// Whether the interface shares a radio channel with other machines.
    pub is_wireless: bool,
}

/// The rates of one node, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) send_rate: u64,
    pub(crate) receive_rate: u64,
    pub(crate) is_wireless: bool,
}

impl Link {
    pub(crate) fn new(NetworkInterface { speed, is_wireless }: NetworkInterface, is_workstation: bool) -> Self {
        let receive_rate = u64::from(speed.unwrap_or(ASSUMED_INTERFACE_MBITS).max(1)) * BYTES_PER_MEGABIT;
        let send_rate = match (is_wireless, is_workstation) {
            (true, _) => WIRELESS_SEND_MBITS * BYTES_PER_MEGABIT,
            (false, true) => receive_rate / WORKSTATION_UPLOAD_DIVISOR,
            (false, false) => receive_rate,
        };
        Self { send_rate, receive_rate, is_wireless }
    }

    /// Returns the rate at which the node may be able to relay while `crowd` nodes like it do the same.
    pub(crate) fn relay_rate_in_crowd(self, crowd: u64) -> u64 {
        if self.is_wireless { WIRELESS_CHAIN_MBITS * BYTES_PER_MEGABIT / crowd.max(1) } else { self.send_rate }
    }
}

impl Default for Link {
    fn default() -> Self {
        Self::new(NetworkInterface::default(), false)
    }
}

//! What a node's network interface permits. These rates are upper bounds, which only a measurement can lower.

/// The assumed speed of an interface that reports none, such as a virtual one, in Mbit/s.
pub(crate) const ASSUMED_INTERFACE_MBITS: u32 = 1000;

/// The assumed rate of a transfer from a wireless machine, in Mbit/s. It ranks such a machine below every wired server,
/// and above a workstation with 10 Mbit/s.
const WIRELESS_SEND_MBITS: u64 = 9;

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

    /// Returns whether a transfer between the two nodes crosses a wireless channel twice.
    pub(crate) fn shares_channel_with(self, other: Self) -> bool {
        self.is_wireless && other.is_wireless
    }

    /// Returns the send rate that `reader` assumes for this node when it chooses among the peers that have a file.
    /// `fastest_rate` is the highest send rate of those peers.
    ///
    /// For another laptop, a laptop ranks last. A faster wired holder that looks loaded is probably waiting for the same
    /// channel, so a second source would only take its airtime.
    pub(crate) fn rate_as_holder(self, reader: Self, fastest_rate: u64) -> u64 {
        if self.shares_channel_with(reader) && self.send_rate < fastest_rate { 0 } else { self.send_rate }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn laptop_ranks_last_only_for_a_laptop_that_has_a_faster_holder() {
        let laptop = Link::new(NetworkInterface { speed: None, is_wireless: true }, true);
        let server = Link::new(NetworkInterface { speed: Some(10), is_wireless: false }, false);
        assert_eq!(laptop.rate_as_holder(laptop, server.send_rate), 0);
        assert_eq!(laptop.rate_as_holder(laptop, laptop.send_rate), laptop.send_rate);
        assert_eq!(laptop.rate_as_holder(server, server.send_rate), laptop.send_rate);
        assert_eq!(server.rate_as_holder(laptop, Link::default().send_rate), server.send_rate);
    }
}

//! Finds the user who has opened a loopback connection or a listening socket.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use tokio::net::TcpStream;

/// How often the kernel's table of connections is read. A read can skip a line if another connection closes meanwhile.
const TABLE_READS_MAX: usize = 5;

/// Returns whether the other end of the IPv4 connection `stream` belongs to root or to the user of this process.
pub(super) fn is_from_this_user_or_root(stream: &TcpStream) -> bool {
    let (Ok(SocketAddr::V4(client)), Ok(SocketAddr::V4(server))) = (stream.peer_addr(), stream.local_addr()) else {
        return false;
    };
    let read_owner = || find_owner(BufReader::new(File::open("/proc/net/tcp").ok()?), client, server);
    let owner = (0..TABLE_READS_MAX).find_map(|_| read_owner());
    owner.is_some_and(|owner| owner == 0 || owner == rustix::process::geteuid().as_raw())
}

/// Returns whether root has opened a socket that listens on `address`, as systemd does for a socket unit.
pub(crate) fn is_listener_of_root(address: SocketAddrV4) -> bool {
    let no_peer = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
    File::open("/proc/net/tcp").is_ok_and(|table| find_owner(BufReader::new(table), address, no_peer) == Some(0))
}

/// Returns the user ID of the socket from `client` to `server` in `table`, which has the format of /proc/net/tcp.
fn find_owner(table: impl BufRead, client: SocketAddrV4, server: SocketAddrV4) -> Option<u32> {
    let in_table = |it: SocketAddrV4| format!("{:08X}:{:04X}", u32::from_ne_bytes(it.ip().octets()), it.port());
    // The states are those of a listening and a connected socket. A closed socket can appear to belong to root.
    let state = if server.port() == 0 { "0A" } else { "01" };
    let wanted = format!(": {} {} {state} ", in_table(client), in_table(server));
    let line = table.lines().map_while(Result::ok).find(|line| line.contains(&wanted))?;
    line.split_whitespace().nth(7)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_from_this_process_is_accepted() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(is_from_this_user_or_root(&listener.accept().await.unwrap().0));
    }

    #[test]
    fn listener_belongs_to_the_user_who_has_opened_it() {
        let table = "0: 00000000:0001 00000000:0000 0A 0:0 00:0 0 1000 0\n";
        let address = |port| SocketAddrV4::new([0; 4].into(), port);
        assert_eq!(find_owner(table.as_bytes(), address(1), address(0)), Some(1000));
    }

    #[test]
    fn owner_is_read_from_the_clients_end_of_an_established_connection() {
        let table = "0: 00000000:0001 00000000:0002 01 0:0 00:0 0 0 0\n\
                     1: 00000000:0002 00000000:0001 01 0:0 00:0 0 1000 0\n\
                     2: 00000000:0003 00000000:0001 06 0:0 00:0 0 0 0\n";
        let address = |port| SocketAddrV4::new([0; 4].into(), port);
        assert_eq!([2, 3].map(|port| find_owner(table.as_bytes(), address(port), address(1))), [Some(1000), None]);
    }
}

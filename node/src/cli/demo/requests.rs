//! Sends the requests of the demo's clients.

use std::io::{self, BufReader};
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};

use crate::cli::http_client::{self, NodeResponse};

/// Sends a request to the first of `servers` that accepts a connection.
pub(super) fn get(client: usize, servers: &[SocketAddr], host: SocketAddr, target: &str) -> io::Result<NodeResponse> {
    let stream = servers.iter().find_map(|it| connect(client, *it).ok()).ok_or(io::ErrorKind::ConnectionRefused)?;
    http_client::send_request(&mut BufReader::new(stream), "GET", target, &host.to_string())
}

/// Each `client` has its own loopback address, so that the nodes and their web UI see separate machines.
pub(super) fn connect(client: usize, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from(([127, 0, 2, client as u8 + 1], 0)).into())?;
    socket.connect(&server.into()).map(|()| TcpStream::from(socket))
}

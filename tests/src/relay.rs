//! Relays TCP connections, so that a test can forward a port or see requests that a server has not read yet.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// A relay on the loopback address that records what its clients send. It runs until the test process exits.
pub struct RecordingRelay {
    address: SocketAddr,
    server: Arc<Mutex<SocketAddr>>,
    connections: Arc<Mutex<Vec<Recording>>>,
}

type Recording = Arc<Mutex<Vec<u8>>>;

impl RecordingRelay {
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let relay = Self { address, server: Arc::new(server.into()), connections: Arc::default() };
        let (server, connections) = (relay.server.clone(), relay.connections.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, recording) = (*server.lock().unwrap(), Recording::default());
                connections.lock().unwrap().push(recording.clone());
                let record = move |bytes: &[u8]| recording.lock().unwrap().extend(bytes);
                std::thread::spawn(move || relay_connection(&client, &TcpStream::connect(server).unwrap(), record));
            }
        });
        relay
    }

    /// Sends new connections to another server.
    pub fn set_server(&self, server: SocketAddr) {
        *self.server.lock().unwrap() = server;
    }

    pub fn clear(&self) {
        self.connections.lock().unwrap().clear();
    }

    /// Returns whether there have been connections, and each has begun with a TLS handshake.
    pub fn has_seen_only_tls(&self) -> bool {
        let texts = self.sent_text();
        !texts.is_empty() && texts.iter().all(|text| text.is_empty() || text.starts_with("\x16\x03"))
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the text that has been sent to the server so far, for each connection.
    pub fn sent_text(&self) -> Vec<String> {
        self.connections
            .lock()
            .unwrap()
            .iter()
            .map(|bytes| String::from_utf8_lossy(&bytes.lock().unwrap()).into())
            .collect()
    }
}

/// Copies bytes in both directions until the server closes the connection. `observe` receives the client's bytes.
pub fn relay_connection(mut client: &TcpStream, mut server: &TcpStream, observe: impl Fn(&[u8]) + Send) {
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut buffer = [0; 8192];
            while let Ok(length @ 1..) = client.read(&mut buffer)
                && server.write_all(&buffer[..length]).is_ok()
            {
                observe(&buffer[..length]);
            }
            let _ = server.shutdown(Shutdown::Write);
        });
        let _ = std::io::copy(&mut server, &mut client);
        let _ = client.shutdown(Shutdown::Both);
    });
}

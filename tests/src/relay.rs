//! Relays TCP connections, so that a test can forward a port or see requests that a server has not read yet.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use tempfile::TempDir;

use crate::binary::imirror_binary;
use crate::run_command;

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

/// `imirror client relay` for a fixed list of nodes. Its owner ends with this value, because the owner's input is then closed.
pub struct RunningRelay {
    pub address: String,
    pub owner: Child,
    _settings: TempDir,
}

impl RunningRelay {
    pub fn start(nodes: &[String]) -> Self {
        let settings = TempDir::new().unwrap();
        let site = run_command(Command::new(imirror_binary()).args(["client", "pin", "--fixed"]).args(nodes));
        std::fs::write(settings.path().join("site"), site).unwrap();
        // The relay reads the file again after it has dropped root.
        run_command(Command::new("chmod").args(["-R", "a+rX"]).arg(settings.path()));
        let owner = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut relay = Command::new(imirror_binary());
        relay.args(["client", "relay", "--owner", &owner.id().to_string(), "--directory"]).arg(settings.path());
        let address = run_command(&mut relay).split(' ').next().unwrap().to_owned();
        Self { address, owner, _settings: settings }
    }
}

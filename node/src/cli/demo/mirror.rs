//! The demo's mirror: a generated apt repository behind one slow link that all connections share.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use imirror_common::hashing::sha256_hex;
use parking_lot::FairMutex;

pub(super) const UPLINK_MBIT_PER_SECOND: u64 = 50;

/// The name of each package, and its size in KiB.
const PACKAGES: [(&str, usize); 6] =
    [("browser", 2000), ("compiler", 1200), ("editor", 400), ("fonts", 700), ("kernel", 1800), ("shell", 300)];

/// Connections take turns on the link after this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// The maximum size of a request's headers, in bytes.
const REQUEST_BYTES_MAX: u64 = 16 * 1024;

pub(super) struct MirrorFile {
    pub(super) name: &'static str,
    pub(super) path: String,
    pub(super) content: Vec<u8>,
}

pub(super) struct Mirror {
    pub(super) address: SocketAddr,
    /// The metadata, in the order in which apt requests it.
    pub(super) metadata: [MirrorFile; 2],
    pub(super) packages: Vec<MirrorFile>,
    /// The number of body bytes that have crossed the link. A connection holds the lock while it uses the link.
    pub(super) uplink_bytes: FairMutex<u64>,
}

impl Mirror {
    /// Starts the mirror on loopback. It runs until the process exits.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let packages = Vec::from(PACKAGES.map(|(name, kib)| generate_package(name, kib * 1024)));
        let address = listener.local_addr()?;
        let metadata = generate_metadata(&packages);
        let mirror = Arc::new(Self { address, metadata, packages, uplink_bytes: FairMutex::new(0) });
        let server = mirror.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let server = server.clone();
                thread::spawn(move || server.respond(&stream));
            }
        });
        Ok(mirror)
    }

    fn respond(&self, mut stream: &TcpStream) -> io::Result<()> {
        let lines = BufReader::new(stream.take(REQUEST_BYTES_MAX)).lines().map_while(Result::ok);
        let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let target = request.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        // The files never change, so every conditional request is for the current version.
        let is_conditional = request.iter().any(|line| line.to_ascii_lowercase().starts_with("if-none-match:"));
        let (status, body) = match self.metadata.iter().chain(&self.packages).find(|file| target.ends_with(&file.path))
        {
            Some(_) if is_conditional => ("304 Not Modified", &[][..]),
            Some(file) => ("200 OK", &file.content[..]),
            None => ("404 Not Found", &[][..]),
        };
        let headers =
            format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nETag: \"1\"\r\nConnection: close\r\n\r\n", body.len());
        stream.set_nodelay(true)?;
        stream.write_all(headers.as_bytes())?;
        for chunk in body.chunks(CHUNK_BYTES) {
            let mut link = self.uplink_bytes.lock();
            thread::sleep(Duration::from_micros(chunk.len() as u64 * 8 / UPLINK_MBIT_PER_SECOND));
            *link += chunk.len() as u64;
            drop(link);
            stream.write_all(chunk)?;
        }
        Ok(())
    }
}

fn generate_package(name: &'static str, size: usize) -> MirrorFile {
    let mut content = vec![0; size];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut content);
    content[..8].copy_from_slice(b"!<arch>\n");
    MirrorFile { name, path: format!("pool/{name}_2.0_amd64.deb"), content }
}

fn generate_metadata(packages: &[MirrorFile]) -> [MirrorFile; 2] {
    let describe = |MirrorFile { name, path, content }: &MirrorFile| {
        let size = content.len();
        let digest = sha256_hex(content);
        format!(
            "Package: {name}\nVersion: 2.0\nArchitecture: amd64\nFilename: {path}\nSize: {size}\nSHA256: {digest}\n\n"
        )
    };
    let index_name = "main/binary-amd64/Packages";
    let index = packages.iter().map(describe).collect::<String>();
    let release = format!("Suite: demo\nSHA256:\n {} {} {index_name}\n", sha256_hex(&index), index.len());
    [("Release", release), (index_name, index)].map(|(name, text)| MirrorFile {
        name,
        path: format!("dists/demo/{name}"),
        content: text.into(),
    })
}

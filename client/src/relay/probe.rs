//! Sends one request through a relay on behalf of a shell hook. The hooks could use curl, but curl takes three times as
//! long to start, which is noticeable in a command such as `pacman -Sy`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use imirror_common::node_list::CLIENT_USER_AGENT_PREFIX;

/// How long the node may take to respond. The shell hooks give curl the same time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

const EXIT_NO_RESPONSE: u8 = 3;
const EXIT_ERROR_RESPONSE: u8 = 5;

/// The arguments of `imirror client probe`.
#[derive(Debug, clap::Args)]
pub(crate) struct ProbeArguments {
    /// The relay to send the request to
    #[arg(value_name = "ADDRESS:PORT")]
    relay: SocketAddr,
    /// The path to request, with any query string
    #[arg(value_parser = parse_path)]
    path: String,
}

fn parse_path(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_owned()).ok_or("a path must start with / and contain only visible ASCII characters")
}

impl ProbeArguments {
    pub(crate) fn run(self) -> ExitCode {
        match self.read_start_of_response() {
            Ok(start) if start.ends_with(b" 200") => ExitCode::SUCCESS,
            Ok(_) => EXIT_ERROR_RESPONSE.into(),
            Err(_) => EXIT_NO_RESPONSE.into(),
        }
    }

    /// Returns the HTTP version and the status.
    fn read_start_of_response(&self) -> io::Result<[u8; 12]> {
        let Self { relay, path } = self;
        let mut stream = TcpStream::connect_timeout(relay, RESPONSE_TIMEOUT)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let user_agent = format!("{CLIENT_USER_AGENT_PREFIX}{}", imirror_common::build::version_with_commit());
        stream.write_all(
            format!("GET {path} HTTP/1.0\r\nHost: {relay}\r\nUser-Agent: {user_agent}\r\n\r\n").as_bytes(),
        )?;
        let mut start = [0; 12];
        stream.read_exact(&mut start)?;
        Ok(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_arguments_cannot_add_a_header_or_change_the_request_line() {
        assert!(parse_path("/-/proxy.pac?https://example.org/").is_ok());
        assert!(["a", "/a b", "/a\r\nX: y"].into_iter().all(|path| parse_path(path).is_err()));
    }
}

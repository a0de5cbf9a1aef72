//! Runs programs and sends HTTP requests, behind a trait so that tests can simulate both.

use std::any::Any;
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use http::HeaderMap;
use rustix::process::{Pid, Signal, kill_process};

use crate::proxy::{TemporaryProxy, fetch_url_blocking};

/// Timeout for running a program. It is longer than systemd's timeout for stopping a service, which is 90 seconds.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for the setup's HTTP requests. It is long enough for the local proxy to time out first on a node and then on
/// the origin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of characters of a failed program's stderr that an error message quotes.
const QUOTED_STDERR_CHARS_MAX: usize = 400;

pub(super) trait Host {
    /// Runs a program without the caller's environment, and returns its standard output.
    ///
    /// # Errors
    /// Fails with the program's error output if it does not succeed in time.
    fn run(&self, command: &[&str]) -> Result<String>;

    /// Sends a GET request and reads a response of at most 4 MiB. Only an HTTPS request follows redirects and uses the
    /// machine's proxy.
    fn get(&self, url: &str) -> Result<HttpResponse>;

    fn is_listening(&self, address: &str) -> bool;

    /// Returns the absolute directories in the caller's `PATH`.
    fn search_path(&self) -> Vec<String> {
        Vec::new()
    }

    fn sleep(&self, duration: Duration);

    /// Starts the local proxy on a free port.
    fn start_temporary_proxy(&self) -> Result<RunningProxy>;
}

pub(super) struct HttpResponse {
    pub(super) status: u16,
    /// The value of the `imirror-error` header, in which the local proxy explains a failure.
    pub(super) error: Option<String>,
    pub(super) body: String,
}

impl HttpResponse {
    pub(super) fn failure_reason(&self) -> String {
        self.error.clone().unwrap_or_else(|| format!("status {}", self.status))
    }
}

pub(super) struct RunningProxy {
    pub(super) address: String,
    /// Stops a temporary proxy when it is dropped.
    pub(super) _guard: Option<Box<dyn Any>>,
}

pub(super) struct RealHost;

impl Host for RealHost {
    fn sleep(&self, duration: Duration) {
        thread::sleep(duration);
    }

    fn search_path(&self) -> Vec<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        path.split(':').filter(|directory| directory.starts_with('/')).map(str::to_owned).collect()
    }

    fn run(&self, command: &[&str]) -> Result<String> {
        let (program, arguments) = command.split_first().context("the command is empty")?;
        let child = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs([("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"), ("LC_ALL", "C")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run {program}"))?;
        let pid = Pid::from_child(&child);
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().spawn(move || sender.send(child.wait_with_output()))?;
        let Ok(output) = receiver.recv_timeout(COMMAND_TIMEOUT) else {
            // Ignore an error from `kill`, because the program may have just exited.
            let _ = kill_process(pid, Signal::KILL);
            bail!("{program} did not finish within {} seconds", COMMAND_TIMEOUT.as_secs());
        };
        let output = output?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            // Quote the end of the output, because warnings come first and the reason for the failure comes last.
            let start = message.char_indices().rev().nth(QUOTED_STDERR_CHARS_MAX).map_or(0, |(index, _)| index);
            bail!("{program} failed: {}", message[start..].trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn get(&self, url: &str) -> Result<HttpResponse> {
        let response = fetch_url_blocking(url, HeaderMap::new(), REQUEST_TIMEOUT)?;
        let error = response.headers().get("imirror-error");
        Ok(HttpResponse {
            status: response.status().as_u16(),
            error: error.map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned()),
            body: String::from_utf8_lossy(response.body()).into_owned(),
        })
    }

    fn is_listening(&self, address: &str) -> bool {
        address.parse().is_ok_and(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    }

    fn start_temporary_proxy(&self) -> Result<RunningProxy> {
        let proxy = TemporaryProxy::start((Ipv4Addr::LOCALHOST, 0).into(), Vec::new())?;
        Ok(RunningProxy { address: proxy.address().to_string(), _guard: Some(Box::new(proxy)) })
    }
}

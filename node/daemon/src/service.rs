//! Sends readiness, shutdown, watchdog and status notifications to the service manager (sd_notify(3)), if there is one.
//! This module also builds the instructions that are logged at startup.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use imirror_common::site_key::SiteKey;
use imirror_store::StoreUsage;
use imirror_web::setup;
use sd_notify::NotifyState;
use tokio::time::Instant;

/// The minimum interval between updates of the status line that `systemctl status` shows. The line is sent only when it
/// has changed.
const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// The directories in which a link can make systemd start a unit at boot.
const UNIT_DIRS: [&str; 4] =
    ["/etc/systemd/system", "/run/systemd/generator", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// A node whose store has stalled is stuck once it has served nothing for this long.
const STALL_WITHOUT_SERVICE_MAX: Duration = Duration::from_secs(30);

/// The facts that tell a stuck node from one that is busy, or that serves its clients despite a failing disk.
pub(super) struct Progress {
    pub(super) is_store_stalled: bool,
    /// The bytes of files that clients have received since the node started.
    pub(super) bytes_to_clients: u64,
}

/// Returns whether this process is the system service, and systemd will not start it at boot. The links are read
/// directly, because running `systemctl` would be too slow for every status.
pub(super) fn is_disabled() -> bool {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_service = groups.lines().any(|group| group.ends_with("/system.slice/imirror.service"));
    is_service && !UNIT_DIRS.iter().any(|dir| may_enable_service(Path::new(dir)))
}

/// Returns whether `unit_dir` has a link that enables the service or its socket, or cannot be read.
fn may_enable_service(unit_dir: &Path) -> bool {
    let entries = match std::fs::read_dir(unit_dir) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()),
        Err(error) => return error.kind() != std::io::ErrorKind::NotFound,
    };
    let mut link_dirs = entries.filter(|path| path.extension().is_some_and(|it| it == "wants" || it == "requires"));
    link_dirs.any(|dir| ["imirror.service", "imirror.socket"].iter().any(|unit| dir.join(unit).is_symlink()))
}

pub(super) fn notify_ready() {
    notify_systemd(&[NotifyState::Ready]);
}

pub(super) fn notify_stopping() {
    notify_systemd(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Sends status updates and watchdog pings to systemd forever. The pings stop if the async runtime hangs, or if `progress`
/// shows that the node is stuck. systemd then restarts the service if its unit has a watchdog.
pub(super) async fn notify_systemd_periodically(line: impl Fn() -> String, progress: impl Fn() -> Progress) {
    send_status_and_watchdog_pings(sd_notify::watchdog_enabled(), line, progress, notify_systemd).await;
}

fn notify_systemd(states: &[NotifyState<'_>]) {
    // Ignore errors, because there may be no service manager.
    let _ = sd_notify::notify(states);
}

async fn send_status_and_watchdog_pings(
    timeout: Option<Duration>,
    line: impl Fn() -> String,
    progress: impl Fn() -> Progress,
    notify_manager: impl Fn(&[NotifyState<'_>]),
) {
    let interval = timeout
        .map_or(STATUS_UPDATE_INTERVAL, |timeout| timeout / 2)
        .clamp(Duration::from_millis(1), STATUS_UPDATE_INTERVAL);
    let mut tick = tokio::time::interval(interval);
    let mut status_text = String::new();
    let mut since_last_update = STATUS_UPDATE_INTERVAL;
    let mut served_bytes = 0;
    let mut progressed_at = Instant::now();
    loop {
        tick.tick().await;
        let Progress { is_store_stalled, bytes_to_clients } = progress();
        if !is_store_stalled || bytes_to_clients != served_bytes {
            served_bytes = bytes_to_clients;
            progressed_at = Instant::now();
        }
        if timeout.is_some() && progressed_at.elapsed() < STALL_WITHOUT_SERVICE_MAX {
            notify_manager(&[NotifyState::Watchdog]);
        }
        since_last_update += interval;
        if since_last_update < STATUS_UPDATE_INTERVAL {
            continue;
        }
        let new_text = line();
        if new_text != status_text {
            notify_manager(&[NotifyState::Status(&new_text)]);
            status_text = new_text;
            since_last_update = Duration::ZERO;
        }
    }
}

/// Returns the status line that `systemctl status` displays.
pub(super) fn status_line(usage: &StoreUsage, downloads: usize) -> String {
    let gib = |bytes: u64| bytes as f64 / (1u64 << 30) as f64;
    let stored = format!(
        "{} objects, {:.1} of {:.1} GiB; {downloads} downloads",
        usage.objects,
        gib(usage.bytes),
        gib(usage.limit_bytes)
    );
    match &usage.degraded {
        Some(reason) => format!("DEGRADED: {reason}; {stored}"),
        None => stored,
    }
}

/// Formats the node's `HOST:PORT` for display. If `own_address` is the unspecified IP address, the machine has no
/// network yet, so the host is `localhost`.
pub(super) fn display_address(own_address: IpAddr, port: u16) -> String {
    if own_address.is_unspecified() {
        format!("localhost:{port}")
    } else {
        SocketAddr::new(own_address, port).to_string()
    }
}

/// Returns the startup instructions: the address for clients, the client setup command and the URL of the web UI.
pub(super) fn startup_instructions(
    name: &str,
    listen: SocketAddr,
    own_address: IpAddr,
    node: &str,
    key: SiteKey,
) -> [String; 3] {
    let (reachability, setup_hint) = if own_address.is_unspecified() {
        (
            "This machine has no network yet".into(),
            "The client setup command will be logged when the network is up".into(),
        )
    } else {
        (
            format!("Clients can reach it at {node}"),
            format!("To set up a client, run this on it: {}", setup::setup_command(node, key)),
        )
    };
    [
        format!("imirror {name} is listening on {listen}. {reachability}"),
        setup_hint,
        format!("Web UI: http://{node}/-/"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    fn example_store_usage(degraded: Option<&str>) -> StoreUsage {
        StoreUsage {
            objects: 7,
            bytes: 3 << 29,
            limit_bytes: 50 << 30,
            evictions: 0,
            evicted_bytes: 0,
            evicted_in_use_bytes: 0,
            degraded: degraded.map(ToOwned::to_owned),
        }
    }

    #[test]
    fn status_line_starts_with_the_degraded_state() {
        assert_eq!(status_line(&example_store_usage(None), 2), "7 objects, 1.5 of 50.0 GiB; 2 downloads");
        let degraded = status_line(&example_store_usage(Some("disk full")), 0);
        assert_eq!(degraded, "DEGRADED: disk full; 7 objects, 1.5 of 50.0 GiB; 0 downloads");
    }

    #[test]
    fn startup_instructions_use_the_address_that_clients_reach() {
        let instructions = |own_address: &str| {
            let own_address = own_address.parse().unwrap();
            let key = format!("imk_{}", "A".repeat(43)).parse().unwrap();
            startup_instructions(
                "lab1",
                "[::]:3142".parse().unwrap(),
                own_address,
                &display_address(own_address, 3142),
                key,
            )
            .join("\n")
        };
        insta::assert_snapshot!(instructions("192.0.2.1"), @r##"
imirror lab1 is listening on [::]:3142. Clients can reach it at 192.0.2.1:3142
To set up a client, run this on it: curl -fsSk --noproxy '*' --connect-timeout 5 --pinnedpubkey sha256//ciq9EumaU2fzda65ZyqOB3EuA8Kt0W+o1pFNHPou/gw= https://192.0.2.1:3142/-/setup | sh
Web UI: http://192.0.2.1:3142/-/
"##);
        assert!(instructions("2001:db8::1").contains(" 'https://[2001:db8::1]:3142/-/setup'"));
        insta::assert_snapshot!(instructions("::"), @r##"
imirror lab1 is listening on [::]:3142. This machine has no network yet
The client setup command will be logged when the network is up
Web UI: http://localhost:3142/-/
"##);
    }

    /// Runs the loop that notifies systemd for the duration `time`, with a status line that changes every 8 seconds.
    /// `progress` gets the seconds since the start. Returns the number of watchdog pings and the status lines that were sent.
    async fn run_notify_loop(
        timeout: Option<Duration>,
        time: Duration,
        progress: fn(u64) -> Progress,
    ) -> (usize, Vec<String>) {
        let pings = Cell::new(0);
        let lines = RefCell::new(Vec::new());
        let started = Instant::now();
        let progress = || progress(started.elapsed().as_secs());
        let line = || format!("{} s", started.elapsed().as_secs() / 8);
        let notify_manager = |states: &[NotifyState<'_>]| {
            for state in states {
                match state {
                    NotifyState::Status(line) => lines.borrow_mut().push((*line).to_owned()),
                    state => {
                        assert_eq!(state.to_string(), "WATCHDOG=1");
                        pings.set(pings.get() + 1);
                    }
                }
            }
        };
        let _ =
            tokio::time::timeout(time, send_status_and_watchdog_pings(timeout, line, progress, notify_manager)).await;
        (pings.get(), lines.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn systemd_gets_timely_watchdog_pings_and_only_changed_status_lines() {
        let time = Duration::from_millis(20_500);
        let lines = vec!["0 s".to_owned(), "1 s".into(), "2 s".into()];
        assert_eq!(run_notify_loop(None, time, idle).await, (0, lines.clone()));
        // systemd must get at least two watchdog pings within each watchdog timeout.
        assert_eq!(run_notify_loop(Some(Duration::from_secs(2)), time, idle).await, (21, lines.clone()));
        assert_eq!(run_notify_loop(Some(Duration::from_secs(60)), time, idle).await, (5, lines));
        // A watchdog timeout of zero must not cause a panic.
        assert!(run_notify_loop(Some(Duration::ZERO), Duration::from_millis(10), idle).await.0 >= 5);
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_pings_stop_only_while_the_store_is_stalled_and_nothing_is_served() {
        let pings =
            async |progress| run_notify_loop(Some(Duration::from_secs(60)), Duration::from_secs(299), progress).await.0;
        assert_eq!(pings(idle).await, 60);
        assert_eq!(pings(|seconds| Progress { is_store_stalled: true, bytes_to_clients: seconds / 20 }).await, 60);
        assert_eq!(pings(|_| Progress { is_store_stalled: true, bytes_to_clients: 0 }).await, 6);
        assert_eq!(pings(|seconds| Progress { is_store_stalled: seconds < 50, bytes_to_clients: 0 }).await, 56);
    }

    fn idle(_seconds: u64) -> Progress {
        Progress { is_store_stalled: false, bytes_to_clients: 0 }
    }
}

//! The daemon. This is the only crate that knows all components. It wires them together, owns their tasks and shuts
//! them down in order. `search/`, `squid/` and `statistics/` are the services that span several of them.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod components;
mod connection_tests;
mod control;
mod declarations;
mod drain;
mod health;
mod operations;
mod peers;
mod role;
mod sampling;
mod search;
mod service;
mod site_rules;
pub mod squid;
mod state_dir;
mod statistics;
#[cfg(test)]
mod tests;
mod twins;
mod workstation;

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::OptionFuture;
use imirror_base::config::{Config, LoadedConfig};
use imirror_base::os::{net, tasks};
use imirror_server::front::CentralProxyFrontEnd;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};

use crate::squid::responder;
use components::Components;
use control::SocketKind;
use peers::ClusterCallbacks;

/// The grace period for responses that are in progress when the node is told to stop.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long a thread of the blocking pool waits for a job before it exits. The pool rotates jobs among its
/// threads, so every job within this period keeps one more thread alive.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The stack size of the runtime's threads. Unoptimised code keeps several copies of each nested future on the stack, so
/// that an ordinary miss nearly fills Rust's default of 2 MiB. Optimised code keeps that default.
const THREAD_STACK_BYTES: usize = if cfg!(debug_assertions) { 8 << 20 } else { 2 << 20 };

/// The most I/O events that a Tokio worker takes in one poll. A worker runs 61 tasks between polls. If a poll woke more,
/// they would overflow into the rarely served global queue, and some busy connections would wait several times as long.
const IO_EVENTS_PER_TICK_MAX: usize = 32;

/// Runs the node until it receives SIGTERM or SIGINT.
pub fn run(loaded: LoadedConfig) -> anyhow::Result<()> {
    let inherited =
        net::take_inherited_tcp_listener().context("the socket passed by systemd is not a listening TCP socket")?;
    if loaded.config.is_workstation() {
        workstation::lower_priority();
    }
    // Downloads write and hash on other threads, so one core is left to them. With two cores, this also saves
    // a quarter of the CPU time of relaying, because two workers would wake each other for every packet.
    let workers = std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_io_events_per_tick(IO_EVENTS_PER_TICK_MAX)
        .enable_all()
        .thread_name("imirror")
        .on_thread_start(tasks::mark_serving_thread)
        .thread_keep_alive(IDLE_THREAD_TIMEOUT)
        .thread_stack_size(THREAD_STACK_BYTES)
        .build()?;
    let result = runtime.block_on(serve(loaded, inherited));
    // Do not wait for open tunnels, or for reads that are stuck on a failing disk.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Starts to connect to the other nodes, and to announce the cached files to them.
fn join_site(components: &Arc<Components>) {
    let store = components.store.clone();
    let site = components.site.clone();
    let generations = components.generations.clone();
    let drain = components.drain.clone();
    let protected = components.preparer.protected_files();
    store.set_observer(Arc::new(peers::StoreWatcher { site, generations, drain, protected }));
    tasks::run_blocking("reconcile the cache index", move || {
        if let Err(fault) = store.report_all_entries_to_observer() {
            tracing::warn!(%fault, "cannot announce all cached files to the other nodes, so they may download some \
                of these files from upstream");
        }
        store.reconcile_index_with_files();
    });
    tasks::spawn("twins", twins::resolve_duplicate_identities(components.clone(), components.site.watch_twins()));
    components.site.start(Arc::new(ClusterCallbacks::new(components)), components.peer_discovery_options());
}

async fn serve(mut loaded: LoadedConfig, inherited: Option<std::net::TcpListener>) -> anyhow::Result<()> {
    let file_limit = net::raise_open_file_limit();
    let mut signals = Signals::new()?;
    let config = &mut loaded.config;
    let listener = bind_client_port(config, inherited)?;
    let icp = match config.icp.listen {
        Some(address) => Some((address, bind_icp_socket(address)?)),
        None => None,
    };
    let front_listener = config.central_proxy.listen.map(listen_for_central_proxy_clients).transpose()?;
    ensure_parent_proxy_is_not_this_node(config)?;
    let mut listen = listener.local_addr()?;
    if config.is_workstation() {
        // A workstation's clients connect over loopback, but its peers must reach it over the network.
        listen.set_ip(config.listen.ip());
    }
    let components = Components::assemble(loaded, listen, file_limit).await?;
    components.restore_declarations().await;
    let socket = control::bind_control_socket(&components.config.socket)?;
    // A machine that restarts often would never reach the periodic clean-up.
    components.purger.drop_unused_repositories().await;
    // Join the site before accepting clients, or the first requests would go upstream for files that peers have.
    join_site(&components);
    let (stop, stopping) = watch::channel(false);
    let client_service = components.client_service();
    let latest_fault = components.connection_tests.central_proxy_fault.clone();
    let front_end = CentralProxyFrontEnd::new(client_service.clone(), &components.config.central_proxy, latest_fault);
    let serve_front_end = match (front_end, front_listener) {
        (Some(front_end), Some(listener)) => Some(front_end.serve(listener, stopping.clone())),
        _ => None,
    };
    let mirror_lists = components.mirror_lists.clone();
    let clients_stopping = stopping.clone();
    let (restrictions_known, wait_for_restrictions) = oneshot::channel();
    if components.config.is_workstation() {
        drop(restrictions_known);
    } else {
        tasks::spawn("watch the site's restrictions", components.clone().watch_site_restrictions(restrictions_known));
    }
    let clients = tasks::spawn("accept clients", async move {
        mirror_lists.start().await;
        let _ = wait_for_restrictions.await;
        tokio::join!(client_service.serve(listener, clients_stopping), OptionFuture::from(serve_front_end));
    });
    tasks::spawn("control socket", control::serve(socket, SocketKind::Control, components.clone(), stopping.clone()));
    if let Some(socket) = control::bind_public_socket(&components) {
        tasks::spawn("public socket", control::serve(socket, SocketKind::Public, components.clone(), stopping.clone()));
    }
    if let Some((address, socket)) = icp {
        tracing::info!("listening for ICP queries on {address}");
        tasks::spawn("icp", components.icp_responder().serve(socket, stopping.clone()));
    }
    if let Err(error) = components.upstream.connector.load_ca_certificates().await {
        tracing::warn!("downloads over HTTPS will fail: {error}");
    }
    if components.config.is_workstation() {
        workstation::start_background_tasks(&components);
    } else {
        let idle_connections = components.upstream.idle_connections.clone();
        tasks::spawn("close idle upstream connections", idle_connections.run_idle_connection_cleanup());
        tasks::spawn("watch the files of the logins", components.logins.clone().watch_files());
        tasks::spawn("test the other servers", components.clone().test_addresses_periodically());
        tasks::spawn("test the central proxy", components.clone().test_central_proxy_while_it_fails());
    }
    tasks::spawn("sample statistics", sampling::sample_periodically(components.clone(), stopping));
    let prefetcher = tasks::spawn("prefetcher", components.prefetcher.clone().run());
    let preparer = tasks::spawn("prepare the declared packages", components.preparer.clone().run());
    let has_logged_instructions = components.log_startup_instructions();
    if !has_logged_instructions {
        tasks::spawn("log the setup command", components.clone().log_instructions_when_network_is_up());
    }
    service::notify_ready();
    let notifier = components.clone();
    tasks::spawn("notify systemd", async move {
        service::notify_systemd_periodically(|| notifier.systemd_status_line(), || notifier.progress()).await;
    });

    signals.wait_for_stop_signal(&components).await;
    service::notify_stopping();
    components.connection_tests.is_stopping.store(true, std::sync::atomic::Ordering::Relaxed);
    // Otherwise the prefetcher would request files again after the shutdown has interrupted their downloads.
    prefetcher.abort();
    preparer.abort();
    components.prefetcher.save_statistics().await;
    tracing::info!("stopping: waiting up to {} s for responses in progress to finish", SHUTDOWN_GRACE_PERIOD.as_secs());
    stop.send_replace(true);
    // The web UI's server-sent event streams never end on their own. Close them now, or the shutdown would always take
    // the whole grace period.
    components.events.close();
    tokio::select! {
        _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, clients) => {}
        () = signals.wait_for_stop_signal(&components) => tracing::info!("stopping now: received a second signal, so \
            responses in progress are aborted"),
    }
    components.shut_down().await;
    Ok(())
}

/// Opens the listener for clients. A socket inherited from the service manager overrides the `listen` setting. That
/// socket stays open across a restart, so new connections wait in its backlog instead of being refused.
fn bind_client_port(config: &mut Config, inherited: Option<std::net::TcpListener>) -> anyhow::Result<TcpListener> {
    if let Some(inherited) = inherited {
        let address = inherited.local_addr()?;
        // A workstation's socket may be on loopback, where its peers could not reach it.
        if config.is_workstation() {
            config.listen.set_port(address.port())
        } else {
            config.listen = address
        }
        return Ok(TcpListener::from_std(inherited)?);
    }
    net::listen_tcp(config.client_listen_address()).map_err(|error| {
        let reason = match error.kind() {
            ErrorKind::PermissionDenied => "only root can use ports below 1024.",
            ErrorKind::AddrNotAvailable => "this machine does not have that address.",
            _ => "is another imirror or apt-cacher-ng running?",
        };
        let listen = config.listen;
        let message =
            format!("cannot listen on {listen}: {reason} Choose another address with `listen` or IMIRROR_LISTEN");
        anyhow::Error::new(error).context(message)
    })
}

fn listen_for_central_proxy_clients(address: SocketAddr) -> anyhow::Result<TcpListener> {
    net::listen_tcp(address).with_context(|| {
        format!(
            "cannot listen on {address}. If the central proxy runs on this machine, move it to another port, or \
             choose another address with `[central_proxy] listen`"
        )
    })
}

fn bind_icp_socket(address: SocketAddr) -> anyhow::Result<UdpSocket> {
    responder::bind(address).with_context(|| {
        format!(
            "cannot listen for ICP on {address}. Check whether a local Squid uses this port (`icp_port`), or \
             choose another address with `[icp] listen`"
        )
    })
}

/// Fails if the parent proxy is this node itself, because every request would loop.
fn ensure_parent_proxy_is_not_this_node(config: &Config) -> anyhow::Result<()> {
    let Some(proxy) = &config.upstream.proxy else { return Ok(()) };
    let is_this_node =
        proxy.host.parse().is_ok_and(|ip: IpAddr| net::reaches_listener((ip, proxy.port).into(), config.listen));
    anyhow::ensure!(
        !is_this_node,
        "`[upstream] proxy` = {}:{} is this node itself. Set it to a proxy with internet access, or remove the setting.",
        proxy.host,
        proxy.port
    );
    Ok(())
}

/// The signals that the daemon handles. The handlers are installed first, so that a signal during startup also leads to
/// a clean shutdown.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next SIGTERM or SIGINT. Meanwhile, each SIGHUP reopens the access log and refreshes the mirror
    /// lists.
    async fn wait_for_stop_signal(&mut self, components: &Components) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hang_up.recv() => {
                    if let Some(log) = components.telemetry.access_log() {
                        log.reopen();
                    }
                    components.mirror_lists.trigger_refresh_of_all_lists();
                    if let Some(problem) = components.settings_status().restart_problem(&components.config.name) {
                        tracing::warn!("a reload does not apply settings. {problem}. {}.", problem.advice);
                    }
                }
            }
        }
    }
}

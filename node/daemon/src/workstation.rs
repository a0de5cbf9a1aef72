//! Adapts the node to a machine at which somebody works, and which moves between networks.

use std::time::Duration;

use imirror_base::os::tasks;

use super::Components;

/// The nice value of a workstation's node. Linux derives the disk priority from it too. The value is moderate, because
/// the user's own package manager waits for the node.
const WORKSTATION_NICE_VALUE: i32 = 5;

/// The interval at which a workstation checks the free disk space and closes idle upstream connections.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Lets the user's programs take precedence over the node. Affects only the calling thread and the threads that it
/// starts afterwards.
pub(super) fn lower_priority() {
    if let Ok(nice) = rustix::process::getpriority_process(None) {
        // Lowering a priority needs no permission, and the node also works if a sandbox forbids it.
        let _ = rustix::process::setpriority_process(None, nice.max(WORKSTATION_NICE_VALUE));
    }
}

/// Starts the tasks that only a workstation runs.
pub(super) fn start_background_tasks(components: &Components) {
    let store = components.store.clone();
    let idle_connections = components.upstream.idle_connections.clone();
    let mut network_changes = components.site.watch_network_changes();
    tasks::spawn("clean up", async move {
        loop {
            tokio::select! {
                () = tokio::time::sleep(CLEANUP_INTERVAL) => idle_connections.close_expired_connections(),
                // A connection from the former network does not fail, but stays silent until a request times out.
                Ok(()) = network_changes.changed() => {
                    idle_connections.close_idle_connections(Duration::ZERO);
                }
            }
            let store = store.clone();
            let _ = tasks::run_blocking("release disk space", move || store.release_disk_space_if_low()).await;
        }
    });
}

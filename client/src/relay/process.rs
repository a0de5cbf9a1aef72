//! The life of the relay's process. It must outlive the hook that starts it, and end with the hook's command.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, geteuid, pidfd_open, test_kill_process};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The user and group `nobody`.
const UNPRIVILEGED_ID: u32 = 65534;

/// The descriptors that a hook or its caller may have left open. They can hold a lock or the end of a pipe.
const INHERITED_DESCRIPTORS: std::ops::Range<i32> = 3..256;

/// How often the relay looks for its owner if the kernel cannot report the end of a process, as before Linux 5.3.
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Ends this process, and returns in a child that gets no signals from the terminal. Call this before the process starts a
/// thread or opens a file.
#[expect(unsafe_code, reason = "the standard library cannot fork, and starting the binary again would take longer")]
pub(super) fn continue_in_background() -> io::Result<()> {
    // SAFETY: The process has only one thread, and none of its values owns one of these descriptors.
    let status = unsafe {
        for descriptor in INHERITED_DESCRIPTORS {
            libc::close(descriptor);
        }
        libc::daemon(0, 1)
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets the hook continue, which waits for the end of the relay's output.
#[expect(unsafe_code, reason = "only the C library changes the user of all threads")]
pub(super) fn close_output_and_drop_root() -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    // SAFETY: The standard descriptors stay open, and the empty list of groups is not read.
    unsafe {
        for descriptor in 0..3 {
            libc::dup2(null.as_raw_fd(), descriptor);
        }
        // In a user namespace with a single user, these calls fail, and root has no privileges outside it.
        if geteuid().is_root() {
            libc::setgroups(0, std::ptr::null());
            libc::setgid(UNPRIVILEGED_ID);
            libc::setuid(UNPRIVILEGED_ID);
        }
    }
    Ok(())
}

/// Returns when the process has ended, and never if there is none.
#[expect(unsafe_code, reason = "tokio has no safe way to wait for a process that is not a child")]
pub(super) async fn wait_for_end_of(owner: Option<Pid>) {
    let Some(owner) = owner else { return std::future::pending().await };
    if let Ok(descriptor) = pidfd_open(owner, PidfdFlags::empty())
        // SAFETY: The descriptor is owned, so it stays open for as long as it is registered.
        && let Ok(descriptor) = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }
        && descriptor.readable().await.is_ok()
    {
        return;
    }
    while test_kill_process(owner) != Err(Errno::SRCH) {
        tokio::time::sleep(OWNER_POLL_INTERVAL).await;
    }
}

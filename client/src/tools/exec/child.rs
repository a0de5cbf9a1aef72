//! Runs the command as a child process, so that signals and the exit status behave as if it ran by itself.

use std::future::poll_fn;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::task::Poll;

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use tokio::signal::unix::{SignalKind, signal};

const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Runs `command`, and returns its exit status, or 128 plus the number of the signal that ended it.
pub(super) fn run_forwarding_signals(command: &mut Command) -> io::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    // Start the command before installing handlers, so that it inherits ignored signals, such as SIGHUP under nohup.
    let mut child = command.spawn()?;
    let status = runtime.block_on(wait_forwarding_signals(&mut child)).or_else(|_| child.wait())?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

async fn wait_forwarding_signals(child: &mut Child) -> io::Result<ExitStatus> {
    let listen = |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?));
    let mut listeners =
        FORWARDED_SIGNALS.into_iter().chain([Signal::CHILD]).map(listen).collect::<io::Result<Vec<_>>>()?;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        let received = poll_fn(|context| {
            let mut polls = listeners.iter_mut().map(|(kind, listener)| listener.poll_recv(context).map(|_| *kind));
            polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await;
        // A terminal sends Ctrl-C and Ctrl-\ to the command too, and many programs skip their cleanup after a second
        // one.
        let is_from_terminal = [Signal::INT, Signal::QUIT].contains(&received) && is_in_foreground();
        if received != Signal::CHILD && !is_from_terminal {
            // Ignore an error, because the command may have just exited.
            let _ = kill_process(Pid::from_child(child), received);
        }
    }
}

fn is_in_foreground() -> bool {
    std::fs::File::open("/dev/tty").is_ok_and(|terminal| rustix::termios::tcgetpgrp(terminal) == Ok(getpgrp()))
}

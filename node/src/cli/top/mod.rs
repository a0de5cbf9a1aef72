//! Implements `imirror top`, a live view of the site in the terminal. This file contains the event loop and all I/O.
//! `model` handles keys and responses, and `draw` renders the model.

mod draw;
mod model;
mod sheet;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use crossterm::event::{Event, EventStream};
use futures_util::StreamExt;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;

use super::{UsageError, control};
use crate::os::clock::Clock;
use crate::os::tasks;
use crate::telemetry::history::ChartTimeSpan;
use crate::web::endpoint::Endpoint;
use draw::Theme;
use model::{KeyAction, StatusSnapshot, ViewState};

/// The interval at which the node is polled and the screen is redrawn. Key presses also trigger a redraw.
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout after which the node is shown as not responding. Polling continues regardless.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the live view until the user quits or a signal arrives.
pub(super) fn run(socket: &Path) -> anyhow::Result<ExitCode> {
    if !io::stdout().is_terminal() {
        let advice = "`imirror top` needs a terminal, but standard output is not one. Use `imirror status` instead, with \
         --json for scripts.";
        return Err(UsageError(advice.into()).into());
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the async runtime")?;
    let result =
        runtime.block_on(run_event_loop(socket.to_owned(), Theme::from_environment(|name| std::env::var(name).ok())));
    // Do not wait for a pending request to the node.
    runtime.shutdown_background();
    result
}

async fn run_event_loop(socket: PathBuf, theme: Theme) -> anyhow::Result<ExitCode> {
    let mut signals = TerminationSignals::new()?;
    let mut screen = FullScreenGuard::open()?;
    let mut events = EventStream::new();
    let mut tick = tokio::time::interval(STATUS_POLL_INTERVAL);
    let clock = Clock::system();
    let mut model = ViewState::default();
    let mut poll = Some(start_status_poll(&socket, model.chart_time_span()));
    loop {
        screen.0.draw(|frame| draw::draw(frame, &model, clock.now(), theme)).context("cannot draw on the terminal")?;
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(Event::Key(key))) => match model.handle_key(key) {
                    KeyAction::None => {}
                    KeyAction::Poll => poll = poll.or_else(|| Some(start_status_poll(&socket, model.chart_time_span()))),
                    KeyAction::Quit => return Ok(ExitCode::SUCCESS),
                    KeyAction::Suspend => {
                        drop(screen);
                        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?;
                        screen = FullScreenGuard::open()?;
                    }
                },
                // Other events, such as a resize, only need the redraw at the top of the loop.
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error).context("cannot read keyboard input"),
                None => return Ok(ExitCode::SUCCESS),
            },
            response = wait_for_poll_result(&mut poll) => model.apply_poll_result(response, clock.now()),
            _ = tick.tick() => poll = poll.or_else(|| Some(start_status_poll(&socket, model.chart_time_span()))),
            code = signals.wait() => return Ok(code),
        }
    }
}

/// Holds the terminal in full-screen mode. The terminal is restored when the guard is dropped, which covers signals and
/// errors. A panic restores the terminal before its message is printed.
struct FullScreenGuard(ratatui::DefaultTerminal);

impl FullScreenGuard {
    fn open() -> anyhow::Result<Self> {
        Ok(Self(ratatui::try_init().context("cannot initialise the terminal")?))
    }
}

impl Drop for FullScreenGuard {
    fn drop(&mut self) {
        // Ignore errors, because a terminal that has been closed does not need to be restored.
        let _ = ratatui::try_restore();
    }
}

/// Catches the termination signals, whose default action would exit without restoring the terminal.
struct TerminationSignals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl TerminationSignals {
    fn new() -> anyhow::Result<Self> {
        let install_handler = |kind| signal(kind).context("cannot install signal handlers");
        Ok(Self {
            terminate: install_handler(SignalKind::terminate())?,
            interrupt: install_handler(SignalKind::interrupt())?,
            hang_up: install_handler(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal. Returns 128 plus its number, which is the exit code that a shell reports for that signal.
    async fn wait(&mut self) -> ExitCode {
        let signal = tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.hang_up.recv() => SignalKind::hangup(),
        };
        ExitCode::from(128 + u8::try_from(signal.as_raw_value()).unwrap_or(0))
    }
}

type PollResult = anyhow::Result<StatusSnapshot>;

fn start_status_poll(socket: &Path, span: ChartTimeSpan) -> JoinHandle<PollResult> {
    let socket = socket.to_owned();
    tasks::run_blocking("query the node", move || {
        let get = |path: &str| control::request_with_timeout(&socket, "GET", path, Some(STATUS_TIMEOUT));
        Ok(StatusSnapshot {
            status: super::parse_node_response(get(Endpoint::Status.path())?)?,
            health: super::parse_node_response(get(Endpoint::HealthReport.path())?)?,
            span,
            series: super::parse_node_response(get(&Endpoint::History.with_query(&format!("span={}", span.name())))?)?,
        })
    })
}

/// Waits for the result of the running status poll, or forever if no poll is running. This function is cancel-safe.
async fn wait_for_poll_result(poll: &mut Option<JoinHandle<PollResult>>) -> PollResult {
    let Some(task) = poll else { return std::future::pending().await };
    let response = task.await;
    *poll = None;
    response.unwrap_or_else(|panic| Err(panic.into()))
}

#[cfg(test)]
mod tests;

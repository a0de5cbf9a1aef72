//! Implements `imirror top`, a live view of the site in the terminal. This file contains the event loop and all I/O.
//! `model` handles keys and responses, and `draw` renders the model.

mod draw;
mod model;
mod panels;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use crossterm::event::{Event, EventStream};
use crossterm::style::Print;
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use futures_util::StreamExt;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_telemetry::history::ChartTimeSpan;
use imirror_web::endpoint::Endpoint;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;

use super::control;
use super::usage::UsageError;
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
    restore_terminal_before_panic_messages();
    let mut screen = FullScreenGuard::open()?;
    let mut events = EventStream::new();
    let mut tick = tokio::time::interval(STATUS_POLL_INTERVAL);
    let clock = Clock::system();
    let mut model = ViewState::default();
    let mut poll = Some(start_status_poll(&socket, model.span));
    loop {
        let (width, height) = terminal::size().context("cannot get the size of the terminal")?;
        let lines = draw::draw(&model, clock.now(), theme, width.into(), height.into());
        screen.show(lines).context("cannot draw on the terminal")?;
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(Event::Key(key))) => match model.handle_key(key) {
                    KeyAction::None => {}
                    KeyAction::Poll => poll = poll.or_else(|| Some(start_status_poll(&socket, model.span))),
                    KeyAction::Quit => return Ok(ExitCode::SUCCESS),
                    KeyAction::Suspend => {
                        drop(screen);
                        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?;
                        screen = FullScreenGuard::open()?;
                    }
                },
                Some(Ok(Event::Resize(..))) => screen.shown_lines.clear(),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error).context("cannot read keyboard input"),
                None => return Ok(ExitCode::SUCCESS),
            },
            response = wait_for_poll_result(&mut poll) => model.apply_poll_result(response, clock.now()),
            _ = tick.tick() => poll = poll.or_else(|| Some(start_status_poll(&socket, model.span))),
            code = signals.wait() => return Ok(code),
        }
    }
}

/// Holds the terminal in full-screen mode. The terminal is restored when the guard is dropped, which covers signals and
/// errors.
struct FullScreenGuard {
    shown_lines: Vec<String>,
}

impl FullScreenGuard {
    fn open() -> anyhow::Result<Self> {
        let screen = Self { shown_lines: Vec::new() };
        terminal::enable_raw_mode()
            .and_then(|()| execute!(io::stdout(), EnterAlternateScreen, cursor::Hide))
            .context("cannot initialise the terminal")?;
        Ok(screen)
    }

    /// Writes only the lines that have changed, so that the others do not flicker.
    fn show(&mut self, lines: Vec<String>) -> io::Result<()> {
        let mut output = Vec::new();
        for (line, row) in lines.iter().zip(0u16..) {
            if self.shown_lines.get(usize::from(row)) != Some(line) {
                queue!(output, cursor::MoveTo(0, row), Clear(ClearType::CurrentLine), Print(line))?;
            }
        }
        self.shown_lines = lines;
        io::stdout().write_all(&output)?;
        io::stdout().flush()
    }
}

impl Drop for FullScreenGuard {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Ignores errors, because a terminal that has been closed does not need to be restored.
fn restore_terminal() {
    let _ = terminal::disable_raw_mode();
    let _ = execute!(io::stdout(), LeaveAlternateScreen, cursor::Show);
}

/// A message that is printed in full-screen mode would disappear with the screen.
fn restore_terminal_before_panic_messages() {
    let print_message = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        restore_terminal();
        print_message(panic);
    }));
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
            status: control::parse_node_response(get(Endpoint::Status.path())?)?,
            health: control::parse_node_response(get(Endpoint::HealthReport.path())?)?,
            span,
            series: control::parse_node_response(
                get(&Endpoint::History.with_query(&format!("span={}", span.name())))?,
            )?,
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

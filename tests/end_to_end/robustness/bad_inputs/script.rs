//! The scripting language that describes one side of a connection in a test case. It is independent of HTTP.

use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// A script step that sends an endless body stops after this time, or after `ENDLESS_BODY_BYTES_MAX` bytes.
const ENDLESS_BODY_TIME_MAX: Duration = Duration::from_secs(6);
const ENDLESS_BODY_BYTES_MAX: usize = 200_000_000;

/// One action in a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Send(Vec<u8>),
    /// `<<FIN>>` shuts down the sending side of the connection.
    Finish,
    /// `<<CLOSE>>` closes the connection.
    Close,
    /// `<<RST>>` resets the connection.
    Reset,
    /// `<<SLEEP S>>` pauses for S seconds.
    Sleep(Duration),
    /// `<<NOREAD S>>` stops reading for S seconds.
    NoRead(Duration),
    /// `<<DRIP N S>>` sends N bytes, S seconds apart.
    Drip(u32, Duration),
    /// `<<INF block>>` sends the block repeatedly.
    Endless(Vec<u8>),
}

impl Step {
    /// Returns the bytes that a `Send` step sends, or an empty slice for any other step.
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Send(bytes) => bytes,
            _ => &[],
        }
    }
}

/// The state of the connection after a script has run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionState {
    /// The connection can still be used.
    Open,
    /// The caller must drop the connection.
    Ended,
}

/// Parses a script. Each character is one byte, and `<<N*text>>` repeats the text N times.
pub(super) fn parse(script: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut text = Vec::new();
    let mut rest = script;
    while let Some((before, more)) = rest.split_once("<<") {
        let (command, after) = more.split_once(">>").expect("each `<<` has a closing `>>`");
        text.extend(latin1(before));
        rest = after;
        match parse_repetition(command) {
            Some(bytes) => text.extend(bytes),
            None => {
                push_pending_send_step(&mut text, &mut steps);
                steps.push(parse_command(command));
            }
        }
    }
    text.extend(latin1(rest));
    push_pending_send_step(&mut text, &mut steps);
    steps
}

fn push_pending_send_step(text: &mut Vec<u8>, steps: &mut Vec<Step>) {
    if !text.is_empty() {
        steps.push(Step::Send(std::mem::take(text)));
    }
}

fn parse_repetition(command: &str) -> Option<Vec<u8>> {
    let (count, text) = command.split_once('*')?;
    Some(latin1(text).repeat(count.parse().ok()?))
}

fn parse_command(command: &str) -> Step {
    let (name, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let seconds = |text: &str| Duration::from_secs_f64(text.parse().expect("seconds"));
    match name {
        "FIN" => Step::Finish,
        "CLOSE" => Step::Close,
        "RST" => Step::Reset,
        "SLEEP" => Step::Sleep(seconds(arguments)),
        "NOREAD" => Step::NoRead(seconds(arguments)),
        "DRIP" => {
            let (count, interval) = arguments.split_once(' ').expect("count and seconds");
            Step::Drip(count.parse().expect("a count"), seconds(interval))
        }
        "INF" => Step::Endless(latin1(&arguments.replace("{32768}", &"z".repeat(32768)))),
        _ => panic!("unknown command: {name}"),
    }
}

pub(super) fn latin1(text: &str) -> Vec<u8> {
    text.chars().map(|c| u8::try_from(u32::from(c)).expect("one character is one byte")).collect()
}

/// Runs the steps of a script on `stream`. Stops early if the connection ends, or if the caller cancels the script by
/// dropping the sender of the channel `cancelled`.
pub(super) fn run_script(
    steps: &[Step],
    stream: &mut TcpStream,
    cancelled: &Receiver<()>,
) -> io::Result<ConnectionState> {
    for step in steps {
        match step {
            Step::Send(bytes) => stream.write_all(bytes)?,
            Step::Finish => stream.shutdown(Shutdown::Write)?,
            Step::Close => return Ok(ConnectionState::Ended),
            Step::Reset => {
                // Give the peer time to read, because a reset discards unread data.
                pause(cancelled, Duration::from_millis(200))?;
                reset_on_close(stream)?;
                return Ok(ConnectionState::Ended);
            }
            Step::Sleep(time) | Step::NoRead(time) => pause(cancelled, *time)?,
            Step::Drip(count, interval) => {
                for _ in 0..*count {
                    stream.write_all(b"a")?;
                    pause(cancelled, *interval)?;
                }
            }
            Step::Endless(block) => {
                let start = Instant::now();
                let mut sent = 0;
                while start.elapsed() < ENDLESS_BODY_TIME_MAX && sent < ENDLESS_BODY_BYTES_MAX {
                    stream.write_all(block)?;
                    sent += block.len();
                }
            }
        }
    }
    Ok(ConnectionState::Open)
}

/// Makes closing `stream` send a TCP reset.
pub(super) fn reset_on_close(stream: &TcpStream) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO))?)
}

fn pause(cancelled: &Receiver<()>, time: Duration) -> io::Result<()> {
    match cancelled.recv_timeout(time) {
        Err(RecvTimeoutError::Timeout) => Ok(()),
        _ => Err(io::ErrorKind::Interrupted.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_parsed_into_steps() {
        assert_eq!(
            parse("a<<3*b\r\n>>c<<SLEEP 0.5>>\u{ff}<<DRIP 2 1>><<FIN>>"),
            [
                Step::Send(b"ab\r\nb\r\nb\r\nc".to_vec()),
                Step::Sleep(Duration::from_millis(500)),
                Step::Send(vec![0xff]),
                Step::Drip(2, Duration::from_secs(1)),
                Step::Finish,
            ]
        );
    }
}

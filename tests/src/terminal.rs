//! Runs a program in a pseudo-terminal, to check what it displays and whether it restores the terminal on exit.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};

use crate::wait::{DEFAULT_TIMEOUT, poll_for, poll_until};

/// A pseudo-terminal with a program running as its session leader.
pub struct Terminal {
    /// The master side of the pseudo-terminal, where the test acts as the user.
    ours: File,
    /// The slave side of the pseudo-terminal, which the program uses. It is kept open so that its modes can be checked
    /// after the program exits.
    theirs: File,
    modes_before: Modes,
    program: Child,
    shown: Arc<Mutex<ScreenState>>,
}

struct ScreenState {
    parser: vt100::Parser,
    /// All output received so far.
    bytes: Vec<u8>,
}

/// The terminal's input, output and local modes.
type Modes = (rustix::termios::InputModes, rustix::termios::OutputModes, rustix::termios::LocalModes);

fn terminal_modes(of: &File) -> Modes {
    let modes: Termios = tcgetattr(of).unwrap();
    (modes.input_modes, modes.output_modes, modes.local_modes)
}

impl Terminal {
    /// Runs a command in a new terminal of this size.
    pub fn start(command: &Command, columns: u16, rows: u16) -> Self {
        let ours = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&ours).unwrap();
        unlockpt(&ours).unwrap();
        let name = ptsname(&ours, Vec::new()).unwrap();
        let theirs = rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();
        let (ours, theirs) = (File::from(ours), File::from(theirs));
        let end = || theirs.try_clone().unwrap();
        tcsetwinsize(&ours, window_size(columns, rows)).unwrap();
        let modes_before = terminal_modes(&theirs);
        // Make this the program's controlling terminal, so that it receives keyboard and resize signals.
        let mut session = Command::new("setsid");
        session.arg("--ctty").arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => session.env(name, value),
                None => session.env_remove(name),
            };
        }
        if command.get_envs().all(|(name, _)| name != "TERM") {
            session.env("TERM", "xterm-256color");
        }
        let program = session.stdin(end()).stdout(end()).stderr(end()).spawn().unwrap();
        let parser = vt100::Parser::new(nonzero_dimension(rows), nonzero_dimension(columns), 0);
        let shown = Arc::new(Mutex::new(ScreenState { parser, bytes: Vec::new() }));
        let (mut reader, seen) = (ours.try_clone().unwrap(), shown.clone());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(len @ 1..) = reader.read(&mut bytes) {
                let mut seen = seen.lock().unwrap();
                seen.parser.process(&bytes[..len]);
                seen.bytes.extend(&bytes[..len]);
            }
        });
        Self { ours, theirs, modes_before, program, shown }
    }

    /// Returns the visible text.
    pub fn text(&self) -> String {
        self.shown.lock().unwrap().parser.screen().contents()
    }

    /// Returns all output of the program, including control sequences.
    pub fn raw_output(&self) -> String {
        String::from_utf8_lossy(&self.shown.lock().unwrap().bytes).into_owned()
    }

    /// Waits until `words` appear on the screen.
    pub fn wait_for(&self, words: &str) {
        self.wait(&format!("{words:?}"), || self.text().contains(words));
    }

    fn wait(&self, what: &str, done: impl Fn() -> bool) {
        assert!(poll_until(DEFAULT_TIMEOUT, done), "timed out waiting for {what}:\n{}", self.text());
    }

    /// Sends `keys` to the program as keyboard input.
    pub fn press_keys(&mut self, keys: &str) {
        self.ours.write_all(keys.as_bytes()).unwrap();
    }

    /// Resizes the terminal, which sends SIGWINCH to the program.
    pub fn resize(&mut self, columns: u16, rows: u16) {
        self.shown.lock().unwrap().parser.screen_mut().set_size(nonzero_dimension(rows), nonzero_dimension(columns));
        tcsetwinsize(&self.ours, window_size(columns, rows)).unwrap();
    }

    pub fn signal(&self, signal: &str) {
        let pid = self.program.id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().unwrap().success());
    }

    /// Waits until the program is suspended. A SIGCONT that is sent earlier has no effect.
    pub fn wait_until_stopped(&self) {
        let stat = format!("/proc/{}/stat", self.program.id());
        self.wait("a stopped program", || std::fs::read_to_string(&stat).unwrap().contains(") T "));
    }

    /// Waits for the program to exit, asserts that it restored the terminal, and returns its exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let status = poll_for(DEFAULT_TIMEOUT, || self.program.try_wait().unwrap());
        let status = status.unwrap_or_else(|| panic!("the program did not exit:\n{}", self.text()));
        assert_eq!(terminal_modes(&self.theirs), self.modes_before, "the terminal modes are restored");
        let is_whole = || {
            let shown = self.shown.lock().unwrap();
            let screen = shown.parser.screen();
            !screen.alternate_screen() && !screen.hide_cursor()
        };
        self.wait("the screen as it was before, with a cursor", is_whole);
        status.code()
    }

    /// Returns whether the program has changed the terminal modes, as it does for raw mode.
    pub fn is_raw(&self) -> bool {
        terminal_modes(&self.theirs) != self.modes_before
    }
}

fn nonzero_dimension(count: u16) -> NonZero<u16> {
    NonZero::new(count).expect("the terminal size is not zero")
}

fn window_size(columns: u16, rows: u16) -> Winsize {
    Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

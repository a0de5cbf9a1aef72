//! Runs a program in a pseudo-terminal, to check what it displays and whether it restores the terminal on exit.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};

use crate::node::send_signal;
use crate::wait::{DEFAULT_TIMEOUT, poll_for, poll_until};

/// A pseudo-terminal with a program running as its session leader.
pub struct Terminal {
    /// The master side of the pseudo-terminal, where the test acts as the user.
    master: File,
    /// The slave side of the pseudo-terminal, which the program uses. It is kept open so that its modes can be checked
    /// after the program exits.
    slave: File,
    modes_before: Modes,
    program: Child,
    screen_state: Arc<Mutex<ScreenState>>,
}

struct ScreenState {
    parser: vt100::Parser,
    /// All output received so far.
    bytes: Vec<u8>,
}

/// The terminal's input, output and local modes.
type Modes = (rustix::termios::InputModes, rustix::termios::OutputModes, rustix::termios::LocalModes);

fn terminal_modes(terminal: &File) -> Modes {
    let modes: Termios = tcgetattr(terminal).unwrap();
    (modes.input_modes, modes.output_modes, modes.local_modes)
}

impl Terminal {
    /// Runs a command in a new terminal of this size.
    pub fn start(command: &Command, columns: u16, rows: u16) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let slave = rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();
        let master = File::from(master);
        let slave = File::from(slave);
        let clone_slave = || slave.try_clone().unwrap();
        tcsetwinsize(&master, window_size(columns, rows)).unwrap();
        let modes_before = terminal_modes(&slave);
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
        let program = session.stdin(clone_slave()).stdout(clone_slave()).stderr(clone_slave()).spawn().unwrap();
        let parser = vt100::Parser::new(nonzero_dimension(rows), nonzero_dimension(columns), 0);
        let screen_state = Arc::new(Mutex::new(ScreenState { parser, bytes: Vec::new() }));
        let mut reader = master.try_clone().unwrap();
        let state = screen_state.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(len @ 1..) = reader.read(&mut bytes) {
                let mut state = state.lock().unwrap();
                state.parser.process(&bytes[..len]);
                state.bytes.extend(&bytes[..len]);
            }
        });
        Self { master, slave, modes_before, program, screen_state }
    }

    /// Returns the visible text.
    pub fn screen_text(&self) -> String {
        self.screen_state.lock().unwrap().parser.screen().contents()
    }

    /// Returns all output of the program, including control sequences.
    pub fn raw_output(&self) -> String {
        String::from_utf8_lossy(&self.screen_state.lock().unwrap().bytes).into_owned()
    }

    /// Waits until `text` appears on the screen.
    pub fn wait_for(&self, text: &str) {
        self.wait_for_condition(&format!("{text:?}"), || self.screen_text().contains(text));
    }

    fn wait_for_condition(&self, description: &str, condition: impl Fn() -> bool) {
        assert!(poll_until(DEFAULT_TIMEOUT, condition), "timed out waiting for {description}:\n{}", self.screen_text());
    }

    /// Sends `keys` to the program as keyboard input.
    pub fn press_keys(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).unwrap();
    }

    /// Resizes the terminal, which sends SIGWINCH to the program.
    pub fn resize(&mut self, columns: u16, rows: u16) {
        self.screen_state
            .lock()
            .unwrap()
            .parser
            .screen_mut()
            .set_size(nonzero_dimension(rows), nonzero_dimension(columns));
        tcsetwinsize(&self.master, window_size(columns, rows)).unwrap();
    }

    pub fn signal(&self, signal: &str) {
        send_signal(&self.program, signal);
    }

    /// Waits until the program is suspended. A SIGCONT that is sent earlier has no effect.
    pub fn wait_until_stopped(&self) {
        let stat = format!("/proc/{}/stat", self.program.id());
        self.wait_for_condition("a stopped program", || std::fs::read_to_string(&stat).unwrap().contains(") T "));
    }

    /// Waits for the program to exit, asserts that it restored the terminal, and returns its exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let status = poll_for(DEFAULT_TIMEOUT, || self.program.try_wait().unwrap());
        let status = status.unwrap_or_else(|| panic!("the program did not exit:\n{}", self.screen_text()));
        assert_eq!(terminal_modes(&self.slave), self.modes_before, "the terminal modes are restored");
        let is_restored = || {
            let screen_state = self.screen_state.lock().unwrap();
            let screen = screen_state.parser.screen();
            !screen.alternate_screen() && !screen.hide_cursor()
        };
        self.wait_for_condition("the screen as it was before, with a cursor", is_restored);
        status.code()
    }

    /// Returns whether the program has changed the terminal modes, as it does for raw mode.
    pub fn is_raw(&self) -> bool {
        terminal_modes(&self.slave) != self.modes_before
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

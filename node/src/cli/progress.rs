//! Displays the progress of a long operation. On a terminal, one line is updated in place. Otherwise, a line is printed
//! for every 10% of progress.

use std::io::{self, IsTerminal, Write};

/// A progress display. It writes to standard error, so that standard output contains only the result.
pub(super) struct ProgressDisplay {
    is_terminal: bool,
    tenths: u64,
}

impl ProgressDisplay {
    pub(super) fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), tenths: 0 }
    }

    /// Reports that `done` out of `total` units are complete. `text` is the line to display.
    pub(super) fn show(&mut self, done: u64, total: u64, text: &str) {
        if let Some(shown) = self.text_to_print_if_due(done, total, text) {
            // Progress output is optional, so write errors are ignored.
            let _ = io::stderr().write_all(shown.as_bytes());
        }
    }

    /// Erases the progress line from the terminal.
    pub(super) fn erase_line(self) {
        if self.is_terminal {
            let _ = io::stderr().write_all(CLEAR_LINE.as_bytes());
        }
    }

    fn text_to_print_if_due(&mut self, done: u64, total: u64, text: &str) -> Option<String> {
        if self.is_terminal {
            return Some(format!("{CLEAR_LINE}{text}"));
        }
        let tenths = done.saturating_mul(10) / total.max(1);
        let more = tenths > self.tenths;
        self.tenths = self.tenths.max(tenths);
        more.then(|| format!("{text}\n"))
    }
}

/// The terminal sequence that moves the cursor to the start of the line and erases the line.
const CLEAR_LINE: &str = "\r\x1b[K";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_shown_on_every_update_in_a_terminal_and_every_ten_percent_in_a_file() {
        let mut terminal = ProgressDisplay { is_terminal: true, tenths: 0 };
        assert_eq!(terminal.text_to_print_if_due(1, 1000, "1 of 1000").unwrap(), "\r\x1b[K1 of 1000");
        let mut file = ProgressDisplay { is_terminal: false, tenths: 0 };
        let lines: Vec<_> =
            (0..=1000).filter_map(|done| file.text_to_print_if_due(done, 1000, &format!("{done}"))).collect();
        let expected: Vec<_> = (1..=10).map(|tenth| format!("{}\n", tenth * 100)).collect();
        assert_eq!(lines, expected);
        assert_eq!(file.text_to_print_if_due(0, 0, "nothing"), None);
    }
}

//! The state machine of `imirror top`. It holds the latest data from the node and the user's selection, and is updated
//! by key presses and responses.

use std::cmp::Reverse;

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::{ChartTimeSpan, TrafficRateSeries};
use imirror_telemetry::status::{Health, Status};
use imirror_web::web_ui::SiteSnapshot;
use imirror_web::web_ui::table::Table;

use super::panels::PANELS;

/// The status, health and traffic history that `imirror top` received in one poll of the node.
#[derive(Debug, Clone)]
pub(super) struct StatusSnapshot {
    pub(super) status: Status,
    pub(super) health: Health,
    /// The time range of the traffic history in the `series` field.
    pub(super) span: ChartTimeSpan,
    pub(super) series: TrafficRateSeries,
}

/// The sort order and the selected row of a panel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PanelState {
    /// The index of the sort column. `None` keeps the default order.
    pub(super) sort: Option<usize>,
    pub(super) is_reversed: bool,
    /// The index of the selected row, whose details are displayed.
    pub(super) row: usize,
}

#[derive(Debug, Clone)]
pub(super) struct ViewState {
    pub(super) latest: Option<StatusSnapshot>,
    polled_at: Timestamp,
    /// The time at which the node stopped responding, and the latest error message. `None` while the node responds.
    pub(super) outage: Option<(Timestamp, String)>,
    /// The index in [`PANELS`] of the selected panel, which is displayed above the others.
    pub(super) panel: usize,
    pub(super) panel_states: [PanelState; PANELS.len()],
    /// The time range that the user has selected for the chart.
    pub(super) span: ChartTimeSpan,
    pub(super) shows_help: bool,
}

/// The action that the event loop must take after a key press.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAction {
    None,
    /// Query the node now instead of at the next poll, because the user has selected another time range for the traffic
    /// chart.
    Poll,
    Quit,
    /// Suspend the process, as Ctrl-Z does.
    Suspend,
}

impl Default for ViewState {
    fn default() -> Self {
        Self {
            latest: None,
            polled_at: Timestamp::default(),
            outage: None,
            panel: 0,
            panel_states: Default::default(),
            span: ChartTimeSpan::Hour,
            shows_help: false,
        }
    }
}

impl ViewState {
    /// Stores the result of polling the node. If the poll failed, the previous data stays on the screen.
    pub(super) fn apply_poll_result(&mut self, response: anyhow::Result<StatusSnapshot>, now: Timestamp) {
        match response {
            Ok(snapshot) => {
                self.latest = Some(snapshot);
                self.outage = None;
            }
            Err(error) => {
                let since = self.outage.take().map_or(now, |(since, _)| since);
                self.outage = Some((since, format!("{error:#}")));
            }
        }
        self.polled_at = now;
        self.move_selection(0);
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> KeyAction {
        if key.kind == KeyEventKind::Release {
            return KeyAction::None;
        }
        let has_ctrl = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c') if has_ctrl => return KeyAction::Quit,
            KeyCode::Char('z') if has_ctrl => return KeyAction::Suspend,
            KeyCode::Char(_) if has_ctrl => return KeyAction::None,
            // Any key closes the help screen and has no other effect.
            _ if self.shows_help => self.shows_help = false,
            KeyCode::Char('q') | KeyCode::Esc => return KeyAction::Quit,
            KeyCode::Char('?' | 'h') | KeyCode::F(1) => self.shows_help = true,
            KeyCode::Tab | KeyCode::Right => self.panel = (self.panel + 1) % PANELS.len(),
            KeyCode::BackTab | KeyCode::Left => self.panel = (self.panel + PANELS.len() - 1) % PANELS.len(),
            KeyCode::Char(digit @ '1'..='7') => self.panel = digit as usize - '1' as usize,
            KeyCode::Up | KeyCode::Char('k') => self.move_selection(-1),
            KeyCode::Down | KeyCode::Char('j') => self.move_selection(1),
            KeyCode::PageUp => self.move_selection(-10),
            KeyCode::PageDown => self.move_selection(10),
            KeyCode::Home => self.panel_states[self.panel].row = 0,
            KeyCode::End => self.move_selection(isize::MAX),
            KeyCode::Char('s') => self.sort_by_next_column(),
            KeyCode::Char('r') => self.panel_states[self.panel].is_reversed ^= true,
            KeyCode::Char('t') => {
                self.span = match self.span {
                    ChartTimeSpan::Hour => ChartTimeSpan::Days,
                    ChartTimeSpan::Days => ChartTimeSpan::Month,
                    ChartTimeSpan::Month => ChartTimeSpan::Hour,
                };
                return KeyAction::Poll;
            }
            _ => {}
        }
        KeyAction::None
    }

    /// Returns a panel's table in the selected order, or `None` before the node's first response.
    pub(super) fn table(&self, panel: usize, now: Timestamp) -> Option<Table> {
        let latest = self.latest.as_ref()?;
        let mut table = (PANELS[panel].table)(&SiteSnapshot::new(&latest.status, &latest.health, &[], now));
        let state = self.panel_states[panel];
        // Some columns disappear with the last peer.
        if let Some(column) = state.sort.filter(|column| *column < table.columns.len()) {
            // Numbers descend and text ascends. Rows with equal keys keep their default order.
            table.rows.sort_by_cached_key(|row| (Reverse(row[column].value), row[column].text.clone()));
        }
        if state.is_reversed {
            table.rows.reverse();
        }
        Some(table)
    }

    fn sort_by_next_column(&mut self) {
        let Some(table) = self.table(self.panel, self.polled_at) else { return };
        let state = &mut self.panel_states[self.panel];
        let next = state.sort.map_or(0, |column| column + 1);
        state.sort = (next < table.columns.len()).then_some(next);
        state.is_reversed = false;
    }

    fn move_selection(&mut self, offset: isize) {
        let Some(table) = self.table(self.panel, self.polled_at) else { return };
        let last = table.rows.len().saturating_sub(1);
        let state = &mut self.panel_states[self.panel];
        // Rows can have disappeared since the selection was made.
        state.row = state.row.min(last).saturating_add_signed(offset).min(last);
    }
}

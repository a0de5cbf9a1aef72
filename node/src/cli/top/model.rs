//! The state machine of `imirror top`. It holds the latest data from the node and the user's selection, and is updated
//! by key presses and responses.

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use super::sheet::PanelTable;
use crate::os::clock::Timestamp;
use crate::telemetry::history::{ChartTimeSpan, TrafficRateSeries};
use crate::telemetry::status::{Health, Status};

/// The status, health and traffic history that `imirror top` received in one poll of the node.
#[derive(Debug, Clone)]
pub(super) struct StatusSnapshot {
    pub(super) status: Status,
    pub(super) health: Health,
    /// The time range of the traffic history in the `series` field.
    pub(super) span: ChartTimeSpan,
    pub(super) series: TrafficRateSeries,
}

/// A tab of `imirror top`, such as nodes or downloads, with its own table. The selected panel is displayed above the
/// others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Panel {
    Nodes,
    Downloads,
    Popular,
    Repositories,
    Prefetcher,
    Errors,
    Clients,
}

impl Panel {
    pub(super) const ALL: [Self; 7] = [
        Self::Nodes,
        Self::Downloads,
        Self::Popular,
        Self::Repositories,
        Self::Prefetcher,
        Self::Errors,
        Self::Clients,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Nodes => "Nodes",
            Self::Downloads => "Downloads",
            Self::Popular => "Popular",
            Self::Repositories => "Repos",
            Self::Prefetcher => "Prefetch",
            Self::Errors => "Errors",
            Self::Clients => "Clients",
        }
    }

    fn step_wrapping(self, offset: isize) -> Self {
        let panels = Self::ALL.len() as isize;
        Self::ALL[(self as isize + offset).rem_euclid(panels) as usize]
    }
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
    /// The time at which the node stopped responding, and the latest error message. `None` while the node responds.
    pub(super) outage: Option<(Timestamp, String)>,
    pub(super) panel: Panel,
    panel_states: [PanelState; Panel::ALL.len()],
    span: ChartTimeSpan,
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
            outage: None,
            panel: Panel::Nodes,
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
        self.clamp_selection();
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
            KeyCode::Tab | KeyCode::Right => self.panel = self.panel.step_wrapping(1),
            KeyCode::BackTab | KeyCode::Left => self.panel = self.panel.step_wrapping(-1),
            KeyCode::Char(digit @ '1'..='7') => self.panel = Panel::ALL[digit as usize - '1' as usize],
            KeyCode::Up | KeyCode::Char('k') => self.move_selection(-1),
            KeyCode::Down | KeyCode::Char('j') => self.move_selection(1),
            KeyCode::PageUp => self.move_selection(-10),
            KeyCode::PageDown => self.move_selection(10),
            KeyCode::Home => self.selected_panel_state_mut().row = 0,
            KeyCode::End => self.move_selection(isize::MAX),
            KeyCode::Char('s') => self.sort_by_next_column(),
            KeyCode::Char('r') => self.selected_panel_state_mut().is_reversed ^= true,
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

    /// Returns the time range that the user has selected for the chart.
    pub(super) fn chart_time_span(&self) -> ChartTimeSpan {
        self.span
    }

    pub(super) fn panel_state(&self, panel: Panel) -> PanelState {
        self.panel_states[panel as usize]
    }

    fn selected_panel_state_mut(&mut self) -> &mut PanelState {
        &mut self.panel_states[self.panel as usize]
    }

    fn sort_by_next_column(&mut self) {
        let columns = PanelTable::column_count(self.panel);
        let state = self.selected_panel_state_mut();
        state.is_reversed = false;
        state.sort = match state.sort {
            None => (columns > 0).then_some(0),
            Some(column) => Some(column + 1).filter(|next| *next < columns),
        };
    }

    fn move_selection(&mut self, offset: isize) {
        let rows = self.selected_panel_row_count();
        let state = self.selected_panel_state_mut();
        state.row = state.row.saturating_add_signed(offset).min(rows.saturating_sub(1));
    }

    /// Clamps the selected row of every panel, because rows can disappear between polls.
    fn clamp_selection(&mut self) {
        let panel = self.panel;
        for each in Panel::ALL {
            self.panel = each;
            self.move_selection(0);
        }
        self.panel = panel;
    }

    fn selected_panel_row_count(&self) -> usize {
        self.latest.as_ref().map_or(0, |snapshot| PanelTable::row_count(self.panel, snapshot))
    }
}

//! Renders the internet traffic that the site has saved, as tables by server, day and hour. Every table ends with the
//! total that the Overview page shows. An extra row holds any traffic that belongs to no other row.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::TrafficTotals;

use super::SiteSnapshot;
use super::markup::{Markup, html, render_small_print};
use super::table::Column::{Minor, Number, Text};
use super::table::{Cell, TABLE_ROWS_MAX, Table};

/// The number of days in the savings chart. The traffic history covers 31 days, but its oldest day is incomplete.
const CHART_DAY_COUNT: usize = 30;

/// The number of requests, the bytes sent and the bytes saved for one client, upstream server, day or hour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TrafficRow {
    pub(super) requests: u64,
    pub(super) sent: u64,
    pub(super) saved: u64,
}

impl From<&TrafficTotals> for TrafficRow {
    fn from(totals: &TrafficTotals) -> Self {
        Self { requests: totals.requests, sent: totals.bytes_to_clients, saved: totals.bytes_saved }
    }
}

impl TrafficRow {
    /// Builds a table row. Its cells are the row heading `subject`, the number of requests, the bytes sent, the bytes
    /// saved, and the percentage saved.
    pub(super) fn into_cells(self, subject: Cell) -> Vec<Cell> {
        let share = (self.sent > 0).then(|| self.saved as f64 / self.sent as f64);
        vec![
            subject,
            Cell::formatted_number(self.requests),
            Cell::formatted_size(self.sent),
            Cell::formatted_size(self.saved),
            share.map_or_else(Cell::unknown_value, Cell::percent),
        ]
    }

    fn minus(self, part: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(part.requests),
            sent: self.sent.saturating_sub(part.sent),
            saved: self.saved.saturating_sub(part.saved),
        }
    }
}

/// Adds up to two footer rows to `table`. The first row is labelled `remainder`, and shows any part of `total` that
/// `rows` do not account for. The last row shows `total`.
pub(super) fn with_remainder_and_total_rows(
    mut table: Table,
    rows: impl Iterator<Item = TrafficRow>,
    total: &TrafficTotals,
    remainder: Markup,
) -> Table {
    let rest = rows.fold(TrafficRow::from(total), TrafficRow::minus);
    if rest != TrafficRow::default() {
        table = table.with_footer_row("other", rest.into_cells(Cell::from_html(remainder)));
    }
    table.with_footer_row("total", TrafficRow::from(total).into_cells(Cell::text("Total")))
}

fn render_savings_table(
    caption: &'static str,
    subject: &'static str,
    rows: &[(Cell, TrafficRow)],
    total: &TrafficTotals,
    remainder: Markup,
) -> Markup {
    let columns = [Text(subject), Minor("Requests"), Number("Sent to clients"), Number("Saved"), Minor("Share saved")];
    let cells = rows.iter().map(|(subject, amounts)| amounts.into_cells(subject.clone()));
    let table = Table::new(caption, &columns, cells);
    with_remainder_and_total_rows(
        table,
        rows.iter().take(TABLE_ROWS_MAX).map(|(_, amounts)| *amounts),
        total,
        remainder,
    )
    .render()
}

pub(super) fn render_savings_by_server(snapshot: &SiteSnapshot<'_>) -> Markup {
    let rows = snapshot.status.site.servers.iter().map(|server| {
        (
            Cell::text(&server.name),
            TrafficRow { requests: server.requests, sent: server.bytes, saved: server.bytes_saved },
        )
    });
    let remainder =
        html!("Other<small>Tunnels, failed and unfinished requests, and traffic whose host was not recorded</small>");
    let total = &snapshot.status.site.history.total;
    render_savings_table("Savings by upstream host", "Host", &rows.collect::<Vec<_>>(), total, remainder)
        + render_small_print(html!(
            "A byte counts as saved if a client received it without another download from upstream."
        ))
}

pub(super) fn render_savings_by_day(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(day, totals): &(Timestamp, TrafficTotals)| {
        (Cell::text(&day.format_local("%a %Y-%m-%d")).with_sort_value(day.0), TrafficRow::from(totals))
    };
    let days = daily_traffic_totals(snapshot);
    let rows: Vec<_> = days.iter().filter(|(_, totals)| totals.requests > 0).map(row).collect();
    let remainder = html!("Earlier<small>More than 30 days ago, or on a node whose history is unavailable</small>");
    render_savings_table("Savings by day", "Day", &rows, &snapshot.status.site.history.total, remainder)
}

pub(super) fn render_savings_by_hour(snapshot: &SiteSnapshot<'_>) -> Markup {
    let history = &snapshot.status.site.history;
    let hours = snapshot.hours.iter().filter(|(hour, totals)| *hour >= history.midnight && totals.requests > 0);
    let rows: Vec<_> =
        hours.map(|(hour, totals)| (Cell::text(&hour.format_local("%H:%M")), TrafficRow::from(totals))).collect();
    let remainder = html!("Other<small>Traffic for which no hourly history is available</small>");
    render_savings_table("Savings by hour", "From", &rows, &history.today, remainder)
}

/// Returns the start and the traffic of each of the last [`CHART_DAY_COUNT`] days, today first.
pub(super) fn daily_traffic_totals(snapshot: &SiteSnapshot<'_>) -> Vec<(Timestamp, TrafficTotals)> {
    let history = &snapshot.status.site.history;
    let mut days = vec![(history.midnight, history.today)];
    let mut end = history.midnight;
    while days.len() < CHART_DAY_COUNT {
        // Look up the previous midnight instead of subtracting 24 hours, because days differ in length when daylight
        // saving time begins or ends.
        let start = end.earlier_by(Duration::from_secs(1)).start_of_local_day();
        let hours = snapshot.hours.iter().filter(|(hour, _)| (start..end).contains(hour));
        days.push((start, hours.fold(TrafficTotals::default(), |sum, (_, totals)| sum.plus(totals))));
        end = start;
    }
    days
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use imirror_base::os::clock::TIME_ZONE_OF_TEST;
    use imirror_telemetry::history::{TrafficHistory, start_of_local_hour};
    use imirror_telemetry::status::{DailyAndAllTimeTraffic, Health, Status};
    use proptest::prelude::*;

    use super::*;

    /// Three of these zones begin daylight saving time during the generated traffic.
    const ZONES: [&str; 6] = [
        "UTC0",
        "IST-5:30",
        "NPT-5:45",
        "NST3:30NDT,M3.2.0,M11.1.0",
        "PST8PDT,M3.2.0,M11.1.0",
        "CHAST-12:45CHADT,M3.2.0,M11.1.0",
    ];

    proptest! {
        #[test]
        fn each_request_counts_on_its_own_local_day(
            zone in prop::sample::select(&ZONES[..]),
            pauses in prop::collection::vec(0..7200_u64, 1..150),
        ) {
            TIME_ZONE_OF_TEST.set(Some(jiff::tz::TimeZone::posix(zone).unwrap()));
            let mut now = Timestamp(1_804_896_000_000);
            let mut history = TrafficHistory::default();
            let mut expected = BTreeMap::<Timestamp, u64>::new();
            for (requests, pause) in (1..).zip(pauses) {
                now = now + Duration::from_secs(pause);
                history.record_counter_sample(now, TrafficTotals { requests, ..TrafficTotals::default() });
                *expected.entry(now.start_of_local_day()).or_default() += 1;
            }

            let midnight = now.start_of_local_day();
            let today = history.traffic_since(midnight, now);
            let mut status = Status::example();
            status.site.history = DailyAndAllTimeTraffic { today, total: history.all_time_totals(), midnight };
            let hours = Vec::from_iter(history.hourly_totals(now, 744).into_iter().map(|(at, it)| (start_of_local_hour(at), it)));
            let days = daily_traffic_totals(&SiteSnapshot::new(&status, &Health::default(), &hours, now));
            let days = days.into_iter().map(|(day, it)| (day, it.requests)).filter(|(_, requests)| *requests > 0);
            prop_assert_eq!(BTreeMap::from_iter(days), expected);
            let hours_of_today = hours.iter().filter(|(at, _)| *at >= midnight);
            prop_assert_eq!(hours_of_today.map(|(_, it)| it.requests).sum::<u64>(), today.requests);
        }
    }
}

//! Renders the Overview page's headline figure, and the chart of the traffic saved. The chart begins with the site's
//! first traffic, so its bars stand for seconds at first, and for days in the end.

use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::TrafficTotals;

use super::SiteSnapshot;
use super::chart::BarChart;
use super::markup::{Markup, format_bytes, format_percent, html};
use super::savings::daily_traffic_totals;

/// A chart with fewer bars would be filled by a single download.
const BARS_MIN: usize = 6;

/// The periods that the savings chart shows, and their labels.
struct ChartPeriods {
    /// The start and the traffic of each period, the latest first.
    periods: Vec<(Timestamp, TrafficTotals)>,
    /// The time that all periods cover, such as `5 minutes`.
    duration: String,
    /// The `strftime` formats for the start of a period, on the axis and in the title of a bar.
    axis_format: &'static str,
    title_format: &'static str,
    /// The label of the latest period on the axis.
    latest: &'static str,
}

pub(super) fn render_total_savings_and_chart(snapshot: &SiteSnapshot<'_>) -> Markup {
    let total = &snapshot.status.site.history.total;
    let explanation = match total.byte_hit_ratio() {
        None => "Savings begin when a second client requests the same file.".into(),
        share => {
            format!("{} of the {} sent to clients so far.", format_percent(share), format_bytes(total.bytes_to_clients))
        }
    };
    let saved = total.bytes_saved;
    let chart = ChartPeriods::of(snapshot).render();
    html!("<p class=headline data-value={}>{}</p><p>{}</p>{}", saved, format_bytes(saved), explanation, chart)
}

impl ChartPeriods {
    /// Chooses the shortest bars with which the chart shows all of the last month's traffic.
    fn of(snapshot: &SiteSnapshot<'_>) -> Self {
        // Each scale has the recorded intervals, the seconds per bar, the most bars, and the time format.
        let scales = [
            (snapshot.ten_seconds, 10, 42, "%H:%M:%S"),
            (snapshot.ten_seconds, 60, 60, "%H:%M"),
            (snapshot.five_minutes, 300, 48, "%H:%M"),
            (snapshot.five_minutes, 900, 48, "%H:%M"),
            (snapshot.hours, 3600, 48, "%a %H:%M"),
        ];
        let all_bytes = charted_bytes(snapshot.hours);
        for (intervals, bar_seconds, bars_max, format) in scales {
            let periods = sum_by_period(intervals, snapshot.now, bar_seconds, bars_max);
            if charted_bytes(&periods) >= all_bytes {
                let periods = without_empty_start(periods);
                let duration = match periods.len() as u64 * bar_seconds {
                    seconds @ ..120 => format!("{seconds} seconds"),
                    seconds @ ..7200 => format!("{} minutes", seconds.div_ceil(60)),
                    seconds => format!("{} hours", seconds.div_ceil(3600)),
                };
                return Self { periods, duration, axis_format: format, title_format: format, latest: "Now" };
            }
        }
        let periods = without_empty_start(daily_traffic_totals(snapshot));
        let duration = format!("{} days", periods.len());
        Self { periods, duration, axis_format: "%-d %b", title_format: "%a %-d %b", latest: "Today" }
    }

    /// Draws one bar per period, with the bytes from upstream below the bytes saved.
    fn render(&self) -> Markup {
        let Self { periods, duration, axis_format, title_format, latest } = self;
        let bar = |(start, totals): &(Timestamp, TrafficTotals)| {
            (start.format_local(title_format), [totals.bytes_from_upstream, totals.bytes_saved])
        };
        let date = |periods_ago: usize| {
            periods.get(periods_ago).map(|(start, _)| start.format_local(axis_format)).unwrap_or_default()
        };
        let all = periods.iter().fold(TrafficTotals::default(), |sum, (_, totals)| sum.plus(totals));
        let chart = BarChart {
            id: "savings-chart",
            description: &format!("Traffic in the last {duration}"),
            series: [("upstream", "from upstream"), ("saved", "saved")],
            suffix: "",
            top_min: 64 << 10,
            bars: periods.iter().rev().map(bar).collect(),
            axis: [date(periods.len() - 1), date(periods.len() / 2), (*latest).into()],
        };
        html!(
            "{chart}<p class=legend><span>Last {duration}:</span><span class=saved><b>{saved}</b> saved</span>\
             <span class=upstream><b>{upstream}</b> from upstream</span></p>",
            chart = chart.render(),
            duration = duration,
            saved = format_bytes(all.bytes_saved),
            upstream = format_bytes(all.bytes_from_upstream),
        )
    }
}

fn charted_bytes(periods: &[(Timestamp, TrafficTotals)]) -> u64 {
    periods.iter().flat_map(|(_, it)| [it.bytes_saved, it.bytes_from_upstream]).fold(0, u64::saturating_add)
}

/// Adds up `intervals` in the last `count` periods of `seconds`, the latest first. An interval from a node whose clock is
/// ahead counts in the latest period.
fn sum_by_period(
    intervals: &[(Timestamp, TrafficTotals)],
    now: Timestamp,
    seconds: u64,
    count: usize,
) -> Vec<(Timestamp, TrafficTotals)> {
    let current = now.unix_seconds() / seconds;
    let empty = |age: usize| (Timestamp(current.saturating_sub(age as u64) * seconds * 1000), TrafficTotals::default());
    let mut periods: Vec<_> = (0..count).map(empty).collect();
    for (start, totals) in intervals {
        let age = usize::try_from(current.saturating_sub(start.unix_seconds() / seconds)).unwrap_or(count);
        if let Some((_, sum)) = periods.get_mut(age) {
            *sum = sum.plus(totals);
        }
    }
    periods
}

/// Drops the periods before the first traffic, but keeps at least [`BARS_MIN`].
fn without_empty_start(mut periods: Vec<(Timestamp, TrafficTotals)>) -> Vec<(Timestamp, TrafficTotals)> {
    let oldest = periods.iter().rposition(|period| charted_bytes(&[*period]) > 0);
    periods.truncate(oldest.map_or(0, |index| index + 1).max(BARS_MIN));
    periods
}

//! Renders the Activity page's chart of the site's transfer rates.

use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::{ChartTimeSpan, TrafficRateSeries};

use super::ActivityFilter;
use super::chart::BarChart;
use super::markup::{Markup, html};

const SPAN_LINKS: [(ChartTimeSpan, &str); 3] =
    [(ChartTimeSpan::Hour, "Hour"), (ChartTimeSpan::Days, "Two days"), (ChartTimeSpan::Month, "Month")];

const BARS_MIN: usize = 12;
const UNMERGED_INTERVALS_MAX: usize = 72;

const SOURCES: [(&str, &str); 4] =
    [("upstream", "from upstream"), ("peers", "from other nodes"), ("disk", "from disk"), ("memory", "from memory")];

pub(super) fn render_traffic_chart(span: ChartTimeSpan, rates: &TrafficRateSeries, filter: &ActivityFilter) -> Markup {
    // The chart begins when the first node has started. While that is recent, each interval has its own bar.
    let unrecorded = rates.upstream.iter().take_while(|rate| rate.is_none()).count();
    let recorded = rates.upstream.len() - unrecorded;
    let (bar_seconds, time_format) = match (span, recorded <= UNMERGED_INTERVALS_MAX) {
        (ChartTimeSpan::Hour, true) => (10, "%H:%M:%S"),
        (ChartTimeSpan::Hour, false) => (60, "%H:%M"),
        (ChartTimeSpan::Days, true) => (300, "%a %H:%M"),
        (ChartTimeSpan::Days, false) => (3600, "%a %H:%M"),
        (ChartTimeSpan::Month, true) => (3600, "%-d %b %H:%M"),
        (ChartTimeSpan::Month, false) => (12 * 3600, "%-d %b %H:%M"),
    };
    let bars = average_rates(rates, bar_seconds);
    let first_start = (rates.start + unrecorded as u64 * rates.step) / bar_seconds * bar_seconds;
    let first = bars.partition_point(|(start, _)| start.unix_seconds() < first_start);
    let bars = bars.iter().skip(first.min(bars.len().saturating_sub(BARS_MIN)));
    let bars: Vec<_> = bars.map(|(start, rates)| (start.format_local(time_format), *rates)).collect();
    let time = |index: usize| bars.get(index).map(|(time, _)| time.clone()).unwrap_or_default();
    let axis = [time(0), time(bars.len() / 2), "Now".into()];
    let description = "Transfer rates by source";
    let chart = BarChart { id: "plot", description, series: SOURCES, suffix: "/s", top_min: 4 << 10, bars, axis };
    let link = |(target, text): (ChartTimeSpan, &str)| {
        html!(
            "<a href=\"?{}\"{}>{}</a>",
            filter.query_string(target),
            (target == span).then_some(" aria-current=true"),
            text
        )
    };
    html!(
        "<div class=spans role=group aria-label=\"Time span\">{}</div>{}<p class=legend>{}</p>",
        SPAN_LINKS.into_iter().map(link).collect::<Markup>(),
        chart.render(),
        SOURCES.iter().rev().map(|(class, words)| html!("<span class={}>{}</span>", class, words)).collect::<Markup>(),
    )
}

/// Returns the start of each period of `bar_seconds`, and the average rate from each of [`SOURCES`] in that period.
fn average_rates(rates: &TrafficRateSeries, bar_seconds: u64) -> Vec<(Timestamp, [u64; 4])> {
    let bar_of = |interval: usize| (rates.start + interval as u64 * rates.step) / bar_seconds;
    let bar = |intervals: &[usize]| {
        let average = |source: &Vec<Option<u64>>| {
            intervals.iter().filter_map(|at| *source.get(*at)?).fold(0, u64::saturating_add) / intervals.len() as u64
        };
        (
            Timestamp(bar_of(intervals[0]) * bar_seconds * 1000),
            [&rates.upstream, &rates.peers, &rates.disk, &rates.memory].map(average),
        )
    };
    Vec::from_iter(0..rates.upstream.len()).chunk_by(|a, b| bar_of(*a) == bar_of(*b)).map(bar).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_averaged_over_periods_that_start_at_round_times() {
        let upstream = vec![Some(8), Some(6), None];
        let rates = TrafficRateSeries { start: 30, step: 30, upstream, peers: vec![], disk: vec![], memory: vec![] };
        assert_eq!(average_rates(&rates, 60), [(Timestamp(0), [8, 0, 0, 0]), (Timestamp(60_000), [3, 0, 0, 0])]);
    }
}

//! Formats simulation results as a Markdown table and as SVG line charts.

use std::collections::BTreeSet;
use std::fmt::Write;

use serde::{Deserialize, Serialize};

use crate::scenarios::ScenarioOutcome;

/// One line in a chart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Series {
    /// The label in the legend.
    pub name: String,
    /// The `(x, y)` points, from left to right.
    pub points: Vec<(f64, f64)>,
}

const CHART_WIDTH: f64 = 720.0;
const CHART_HEIGHT: f64 = 400.0;
const CHART_MARGIN: f64 = 60.0;
const SERIES_COLOURS: [&str; 6] = ["#4477aa", "#ee6677", "#228833", "#ccbb44", "#66ccee", "#aa3377"];

/// Renders a line chart as SVG. Both axes start at zero.
pub fn render_chart(title: &str, x_label: &str, y_label: &str, series: &[Series]) -> String {
    let points = || series.iter().flat_map(|line| &line.points);
    let x_max = points().map(|(x, _)| *x).fold(f64::MIN_POSITIVE, f64::max);
    let y_max = points().map(|(_, y)| *y).fold(f64::MIN_POSITIVE, f64::max);
    let x = |value: f64| CHART_MARGIN + value / x_max * (CHART_WIDTH - 2.0 * CHART_MARGIN);
    let y = |value: f64| CHART_HEIGHT - CHART_MARGIN - value / y_max * (CHART_HEIGHT - 2.0 * CHART_MARGIN);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {CHART_WIDTH} {CHART_HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{CHART_WIDTH}\" height=\"{CHART_HEIGHT}\" fill=\"white\"/>\n\
         <text x=\"{CHART_MARGIN}\" y=\"30\" font-size=\"16\">{}</text>\n",
        escape_xml(title)
    );
    for step in 0..=4 {
        let (x_value, y_value) = (x_max * f64::from(step) / 4.0, y_max * f64::from(step) / 4.0);
        let (left, bottom) = (x(x_value), y(y_value));
        let _ = writeln!(
            svg,
            "<line x1=\"{CHART_MARGIN}\" x2=\"{}\" y1=\"{bottom:.1}\" y2=\"{bottom:.1}\" stroke=\"#ddd\"/>\
             <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{y_value:.2}</text>\
             <text x=\"{left:.1}\" y=\"{}\" text-anchor=\"middle\">{x_value:.2}</text>",
            CHART_WIDTH - CHART_MARGIN,
            CHART_MARGIN - 6.0,
            bottom + 4.0,
            CHART_HEIGHT - CHART_MARGIN + 18.0,
        );
    }
    let _ = writeln!(
        svg,
        "<text x=\"{}\" y=\"{}\" text-anchor=\"middle\">{}</text>\n<text x=\"{CHART_MARGIN}\" y=\"50\">{}</text>",
        CHART_WIDTH / 2.0,
        CHART_HEIGHT - 15.0,
        escape_xml(x_label),
        escape_xml(y_label)
    );
    for (line, colour) in series.iter().zip(SERIES_COLOURS.iter().cycle()) {
        let path: Vec<String> =
            line.points.iter().map(|(left, bottom)| format!("{:.1},{:.1}", x(*left), y(*bottom))).collect();
        let _ = writeln!(
            svg,
            "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\" points=\"{}\"/>",
            path.join(" ")
        );
    }
    for (index, (line, colour)) in series.iter().zip(SERIES_COLOURS.iter().cycle()).enumerate() {
        let legend_y = 70.0 + 16.0 * index as f64;
        let _ = writeln!(
            svg,
            "<text x=\"{}\" y=\"{legend_y}\" fill=\"{colour}\">{}</text>",
            CHART_WIDTH - 240.0,
            escape_xml(&line.name)
        );
    }
    svg.push_str("</svg>\n");
    svg
}

/// Renders a Markdown table with a row for each measurement of each scenario and a column for each site size.
pub fn render_table(outcomes: &[ScenarioOutcome]) -> String {
    let mut sizes: Vec<usize> = outcomes.iter().map(|outcome| outcome.nodes).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let mut rows: Vec<(&str, &str)> = Vec::new();
    for outcome in outcomes {
        for name in outcome.figures.keys() {
            if !rows.contains(&(&outcome.scenario, name)) {
                rows.push((&outcome.scenario, name));
            }
        }
    }
    let headings: Vec<String> = sizes.iter().map(|size| format!("{size} nodes")).collect();
    let mut text =
        format!("| scenario | measurement | {} |\n|---|---|{}\n", headings.join(" | "), "---|".repeat(sizes.len()));
    for (scenario, name) in rows {
        let cells: Vec<String> = sizes.iter().map(|size| format_table_cell(outcomes, scenario, name, *size)).collect();
        let _ = writeln!(text, "| {scenario} | {name} | {} |", cells.join(" | "));
    }
    text
}

/// Formats a measurement's mean over all random seeds, and adds its maximum if that is noticeably higher than the mean.
fn format_table_cell(outcomes: &[ScenarioOutcome], scenario: &str, name: &str, size: usize) -> String {
    let values = measured_values(outcomes, scenario, name, size);
    let Some(mean) = mean(&values) else { return String::new() };
    let max = values.iter().copied().fold(f64::MIN, f64::max);
    let format_value = |value: f64| if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.2}") };
    if max > mean * 1.005 {
        format!("{} (at most {})", format_value(mean), format_value(max))
    } else {
        format_value(mean)
    }
}

/// Returns a scenario's measurement as a function of the number of nodes, averaged over all seeds.
pub fn series_by_site_size(outcomes: &[ScenarioOutcome], scenario: &str, name: &str) -> Series {
    let sizes: BTreeSet<usize> = outcomes.iter().map(|outcome| outcome.nodes).collect();
    let point = |size: usize| Some((size as f64, mean(&measured_values(outcomes, scenario, name, size))?));
    Series { name: name.into(), points: sizes.into_iter().filter_map(point).collect() }
}

fn measured_values(outcomes: &[ScenarioOutcome], scenario: &str, name: &str, size: usize) -> Vec<f64> {
    let matching = outcomes.iter().filter(|outcome| outcome.scenario == scenario && outcome.nodes == size);
    matching.filter_map(|outcome| outcome.figures.get(name).copied()).collect()
}

fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_contains_every_point_and_escapes_text() {
        let series = [Series { name: "a < b".into(), points: vec![(0.0, 0.0), (1.0, 2.0)] }];
        let svg = render_chart("t & u", "s", "n", &series);
        assert!(svg.contains("60.0,340.0 660.0,60.0"), "{svg}");
        assert!(svg.contains("a &lt; b") && svg.contains("t &amp; u"));
        assert_eq!(svg.matches("<text").count(), svg.matches("</text>").count());
    }

    #[test]
    fn result_table_has_a_column_for_each_site_size() {
        let outcome = |nodes, seed, value| ScenarioOutcome {
            scenario: "s".into(),
            nodes,
            seed,
            figures: [("f".into(), value)].into(),
            idle_by_kind: [].into(),
            series: Vec::new(),
            wrongs: Vec::new(),
        };
        let text = render_table(&[outcome(10, 1, 1.0), outcome(10, 2, 3.0), outcome(100, 1, 5.0)]);
        assert!(text.contains("| scenario | measurement | 10 nodes | 100 nodes |"));
        assert!(text.contains("| s | f | 2.00 (at most 3.00) | 5.00 |"), "{text}");
    }

    #[test]
    fn series_by_size_averages_over_seeds() {
        let outcome = |nodes, figure: &str, value| ScenarioOutcome {
            scenario: "s".into(),
            nodes,
            seed: 1,
            figures: [(figure.into(), value)].into(),
            idle_by_kind: [].into(),
            series: Vec::new(),
            wrongs: Vec::new(),
        };
        let outcomes = [outcome(100, "f", 5.0), outcome(10, "f", 1.0), outcome(10, "f", 2.0), outcome(50, "g", 9.0)];
        assert_eq!(series_by_site_size(&outcomes, "s", "f").points, [(10.0, 1.5), (100.0, 5.0)]);
    }
}

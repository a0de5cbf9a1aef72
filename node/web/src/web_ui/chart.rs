//! Draws stacked bar charts as SVG. Each bar has a title with its values, which `page.js` also shows in the chart's
//! caption when the pointer or the arrow keys select the bar.

use super::markup::{Markup, format_bytes, html};

/// The width of one bar and the height of a chart, in SVG units. The browser stretches a chart to the available space.
const BAR_WIDTH: usize = 10;
const CHART_HEIGHT: f64 = 100.0;

/// A chart with `N` stacked series of bytes, or of bytes per second.
pub(super) struct BarChart<'a, const N: usize> {
    /// The ID of the chart's element, by which a live update restores the keyboard focus.
    pub(super) id: &'a str,
    pub(super) description: &'a str,
    /// The CSS class of each series and the words that follow its values, from bottom to top.
    pub(super) series: [(&'a str, &'a str); N],
    /// The text after each size: `/s` for rates, or nothing.
    pub(super) suffix: &'a str,
    /// The vertical axis reaches at least this value.
    pub(super) top_min: u64,
    /// The name and the values of each bar, from left to right.
    pub(super) bars: Vec<(String, [u64; N])>,
    /// The labels at the start, the middle and the end of the time axis.
    pub(super) axis: [String; 3],
}

impl<const N: usize> BarChart<'_, N> {
    pub(super) fn render(&self) -> Markup {
        let highest = self.bars.iter().map(|(_, values)| values.iter().copied().fold(0, u64::saturating_add)).max();
        let highest = highest.unwrap_or(0).clamp(self.top_min, 1 << 60);
        // Powers of two give round labels in binary units.
        let step = highest.div_ceil(4).next_power_of_two();
        let steps = highest.div_ceil(step);
        let width = self.bars.len() * BAR_WIDTH;
        let scale = CHART_HEIGHT / (steps * step) as f64;
        let label = |i: u64| html!("<span>{}{}</span>", format_bytes(i * step).replace(".0 ", " "), self.suffix);
        let line = |i: u64| html!("<line x2={0} y1={1:.2} y2={1:.2}></line>", width, (i * step) as f64 * scale);
        html!(
            "<figure class=days id={id} tabindex=0 aria-label=\"{description}. The arrow keys select a bar.\">\
             <figcaption aria-live=polite></figcaption><div class=scale aria-hidden=true>{labels}</div><div class=bars>\
             <svg viewBox=\"0 0 {width} {height}\" preserveAspectRatio=none role=img aria-label=\"{description}\">\
             {lines}{bars}</svg></div><div class=dates aria-hidden=true>{axis}</div></figure>",
            id = self.id,
            description = self.description,
            labels = (0..=steps).map(label).collect::<Markup>(),
            width = width,
            height = CHART_HEIGHT,
            lines = (0..=steps).map(line).collect::<Markup>(),
            bars = (0..self.bars.len()).map(|index| self.render_bar(index, scale)).collect::<Markup>(),
            axis = self.axis.iter().map(|label| html!("<span>{}</span>", label)).collect::<Markup>(),
        )
    }

    fn render_bar(&self, index: usize, scale: f64) -> Markup {
        let rectangle = |class: &str, y: f64, height: f64| {
            html!(
                "<rect class={} x={} y={:.2} width={} height={:.2}></rect>",
                class,
                index * BAR_WIDTH + 1,
                y,
                BAR_WIDTH - 2,
                height
            )
        };
        let (name, values) = &self.bars[index];
        let mut rectangles = rectangle("day", 0.0, CHART_HEIGHT);
        let mut texts = Vec::new();
        let mut top = CHART_HEIGHT;
        for ((class, words), value) in self.series.iter().zip(values) {
            top -= *value as f64 * scale;
            rectangles += rectangle(class, top, *value as f64 * scale);
            texts.insert(0, format!("{}{} {words}", format_bytes(*value), self.suffix));
        }
        html!("<g><title>{}: {}</title>{}</g>", name, texts.join(", "), rectangles)
    }
}

//! Writes the Prometheus text exposition format, version 0.0.4.

use std::fmt::{Display, Write};

/// Builds a metrics page. Each metric family must be started before its samples are added.
#[derive(Debug, Default)]
pub(super) struct MetricsPage {
    text: String,
    /// The name of the current metric family.
    family: &'static str,
}

impl MetricsPage {
    pub(super) fn start_metric_family(&mut self, name: &'static str, kind: &str, help: &str) {
        self.family = name;
        // Writing to a `String` cannot fail.
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Adds a sample to the current metric family.
    pub(super) fn write_sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(self.family);
        for (i, (label, text)) in labels.iter().enumerate() {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let open = if i == 0 { '{' } else { ',' };
            let _ = write!(self.text, "{open}{label}=\"{text}\"");
        }
        let close = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.text, "{close} {value}");
    }

    /// Adds a metric family that consists of a single sample without labels.
    pub(super) fn write_unlabelled_metric(&mut self, name: &'static str, kind: &str, help: &str, value: impl Display) {
        self.start_metric_family(name, kind, help);
        self.write_sample(&[], value);
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }
}

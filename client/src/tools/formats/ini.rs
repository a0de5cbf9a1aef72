//! Splits INI files into classified lines: GLib key files, pip's configuration and systemd units. Joining the lines
//! gives the original text, so an edit leaves all other lines unchanged.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::tools) enum LineKind<'a> {
    /// An empty line or a comment.
    Blank,
    Header,
    Entry {
        key: &'a str,
        value: &'a str,
    },
    /// A line that is not blank, a section header or a key with a value. pip reads such a line as the continuation of a
    /// value if it is indented.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::tools) struct Line<'a> {
    /// The whole line, with its line ending.
    pub(in crate::tools) text: &'a str,
    /// The section that the line starts or belongs to.
    pub(in crate::tools) section: &'a str,
    pub(in crate::tools) kind: LineKind<'a>,
}

impl<'a> Line<'a> {
    pub(in crate::tools) fn key_and_value(&self) -> Option<(&'a str, &'a str)> {
        match self.kind {
            LineKind::Entry { key, value } => Some((key, value)),
            _ => None,
        }
    }
}

/// Splits the INI file `text` into classified lines. In each line, the first character from `separators` separates the
/// key from the value.
pub(in crate::tools) fn parse_ini<'a>(text: &'a str, separators: &[char]) -> Vec<Line<'a>> {
    let mut section = "";
    let classify = |text: &'a str| {
        let line = text.trim();
        let kind = if line.is_empty() || line.starts_with(['#', ';']) {
            LineKind::Blank
        } else if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.rsplit_once(']')) {
            section = name;
            LineKind::Header
        } else if let Some((key, value)) = line.split_once(separators) {
            LineKind::Entry { key: key.trim_end(), value: value.trim_start() }
        } else {
            LineKind::Other
        };
        Line { text, section, kind }
    };
    text.split_inclusive('\n').map(classify).collect()
}

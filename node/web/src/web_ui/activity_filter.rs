//! Filters the downloads, requests and errors on the Activity page.

use imirror_content::family::SearchPattern;
use imirror_telemetry::history::ChartTimeSpan;

use super::markup::{Markup, QueryString, html};
use crate::queries::{form_parameter, percent_encode};

const SEARCH_CHARS_MAX: usize = 200;

/// The value and the label of each choice of source.
const SOURCES: [(&str, &str); 3] = [("", "All sources"), ("cache", "From the cache"), ("upstream", "From upstream")];

#[derive(Debug, PartialEq, Eq)]
pub struct ActivityFilter {
    /// A name that `imirror why` accepts, a part of a URL, or the name of a node.
    search: String,
    /// One of the values in [`SOURCES`].
    source: &'static str,
}

impl ActivityFilter {
    pub(crate) const NONE: Self = Self { search: String::new(), source: "" };

    /// Parses the page's query string. An invalid value counts as missing.
    pub(crate) fn parse(query: &str) -> Self {
        let search = form_parameter(query, "search").unwrap_or_default().chars().take(SEARCH_CHARS_MAX).collect();
        let chosen = form_parameter(query, "source").unwrap_or_default();
        Self { search, source: SOURCES.into_iter().map(|(value, _)| value).find(|it| *it == chosen).unwrap_or("") }
    }

    pub(crate) fn search(&self) -> Option<&str> {
        Some(self.search.trim()).filter(|search| !search.is_empty())
    }

    /// Returns whether to show a request for `url` at `node`.
    pub(super) fn matches(&self, node: &str, url: &str, is_from_upstream: bool) -> bool {
        let is_node = node.to_lowercase() == self.search.to_lowercase();
        self.matches_source(is_from_upstream) && (is_node || SearchPattern::new(&self.search).matches_url(url))
    }

    pub(super) fn matches_source(&self, is_from_upstream: bool) -> bool {
        self.source.is_empty() || (self.source == "upstream") == is_from_upstream
    }

    /// Returns the query string of the page with this filter and a chart of `span`.
    pub(super) fn query_string(&self, span: ChartTimeSpan) -> QueryString {
        let parameters = [("span", span.name()), ("search", &self.search), ("source", self.source)];
        let set = parameters.into_iter().filter(|(_, value)| !value.is_empty());
        QueryString(Vec::from_iter(set.map(|(name, value)| format!("{name}={}", percent_encode(value)))).join("&"))
    }

    pub(super) fn render_form(&self, span: ChartTimeSpan) -> Markup {
        let option = |(value, label): (&str, &str)| {
            html!("<option value=\"{}\"{}>{}</option>", value, (value == self.source).then_some(" selected"), label)
        };
        html!(
            "<form action=/-/activity role=search class=filters><input type=hidden name=span value={}>\
             <input name=search type=search value=\"{}\" aria-label=\"File, host or node\" \
             placeholder=\"File, host or node\" maxlength={}><select name=source aria-label=Source>{}</select>\
             <button>Filter</button></form>\n",
            span.name(),
            self.search,
            SEARCH_CHARS_MAX,
            SOURCES.into_iter().map(option).collect::<Markup>(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_found_by_its_name_host_node_and_source() {
        for (query, expected) in [
            ("", true),
            ("search=G%2B%2B", true),
            ("search=example.org&source=cache", true),
            ("search=lab2&source=unknown", true),
            ("search=lab", false),
            ("source=upstream", false),
        ] {
            let filter = ActivityFilter::parse(query);
            assert_eq!(filter.matches("lab2", "http://example.org/g%2b%2b_1_all.deb", false), expected, "{query}");
            assert_eq!(ActivityFilter::parse(&filter.query_string(ChartTimeSpan::Hour).0), filter);
        }
    }

    #[test]
    fn form_escapes_the_search() {
        let form = ActivityFilter::parse("search=%22%3E%3Cscript%3E").render_form(ChartTimeSpan::Hour).into_string();
        assert!(form.contains("value=\"&quot;&gt;&lt;script&gt;\""), "{form}");
    }
}

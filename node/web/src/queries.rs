//! Reads and writes the query strings of the web UI and the API.

use clap::ValueEnum;
use imirror_base::fault::Fault;
use imirror_telemetry::status::{ClientQuery, ClientSortOrder, FileListQuery, FileSortOrder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The characters to percent-encode in the query string of a request to the node's API: all except letters, digits and
/// `-._/:`.
const QUERY_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'/').remove(b':');

/// Percent-encodes text for the query string of a request to the node's API.
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, QUERY_ENCODE_SET).to_string()
}

pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Returns the value of the parameter `name` in a query string, as an HTML form encodes it.
pub(crate) fn form_parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.trim().to_owned())
}

/// Formats the query string for `/-/files` and `/-/api/list`.
pub fn file_list_query_string(query: &FileListQuery) -> String {
    let FileListQuery { pattern, order, is_reversed, limit } = query;
    format!("pattern={}&sort={}&reverse={is_reversed}&limit={limit}", percent_encode(pattern), order.name())
}

/// Parses the query string of `/-/files` or `/-/api/list`. Every parameter is optional.
pub(crate) fn parse_file_list_query(query: &str) -> Result<FileListQuery, Fault> {
    let invalid = |name: &str, expected: &str| Fault::bad_request(format!("`{name}` must be {expected}"));
    let mut parsed =
        FileListQuery { pattern: form_parameter(query, "pattern").unwrap_or_default(), ..FileListQuery::default() };
    if let Some(order) = form_parameter(query, "sort") {
        let order = FileSortOrder::from_str(&order, true);
        parsed.order = order.map_err(|_| invalid("sort", "name, size, copies, hits or last-used"))?;
    }
    if let Some(is_reversed) = form_parameter(query, "reverse") {
        parsed.is_reversed = is_reversed.parse().map_err(|_| invalid("reverse", "true or false"))?;
    }
    if let Some(limit) = form_parameter(query, "limit") {
        parsed.limit = limit.parse().map_err(|_| invalid("limit", "a number"))?;
    }
    Ok(parsed)
}

/// Formats the query string for a page of `/-/machines`. Parameters with their default value are left out.
pub(crate) fn client_query_string(query: &ClientQuery, page: usize) -> String {
    let ClientQuery { search, system, outdated, silent, fixed_list, bypassing, sort, reverse } = query;
    let sort = if *sort == ClientSortOrder::default() { None } else { sort.to_possible_value() };
    let page = if page > 1 { page.to_string() } else { String::new() };
    let flag = |is_set: &bool| if *is_set { "on" } else { "" };
    let parameters = [
        ("search", search.as_str()),
        ("system", system),
        ("outdated", flag(outdated)),
        ("silent", flag(silent)),
        ("fixed-list", flag(fixed_list)),
        ("bypassing", flag(bypassing)),
        ("sort", sort.as_ref().map_or("", |sort| sort.get_name())),
        ("reverse", flag(reverse)),
        ("page", &page),
    ];
    let set = parameters.iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| format!("{name}={}", percent_encode(value))).collect::<Vec<_>>().join("&")
}

/// Parses the query string of `/-/machines` into a query and a page number. An invalid value counts as missing.
pub(crate) fn parse_client_query(query: &str) -> (ClientQuery, usize) {
    let text = |name| form_parameter(query, name).unwrap_or_default();
    let parsed = ClientQuery {
        search: text("search"),
        system: text("system"),
        outdated: text("outdated") == "on",
        silent: text("silent") == "on",
        fixed_list: text("fixed-list") == "on",
        bypassing: text("bypassing") == "on",
        sort: ClientSortOrder::from_str(&text("sort"), true).unwrap_or_default(),
        reverse: text("reverse") == "on",
    };
    (parsed, text("page").parse().unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_query_round_trips() {
        for text in ["http://example.org/a?b=c&d#e", "é %41", ""] {
            let encoded = percent_encode(text);
            assert!(encoded.is_ascii() && !encoded.contains(['?', '&', '#', ' ']), "{encoded}");
            assert_eq!(percent_decode(&encoded), text);
        }
    }

    #[test]
    fn client_query_round_trips_and_invalid_values_are_ignored() {
        for &sort in ClientSortOrder::value_variants() {
            let search = "a&b".into();
            let system = "Fedora Linux 42".into();
            let query = ClientQuery {
                search,
                system,
                outdated: true,
                silent: true,
                fixed_list: true,
                bypassing: true,
                sort,
                reverse: true,
            };
            assert_eq!(parse_client_query(&client_query_string(&query, 3)), (query, 3));
        }
        assert_eq!(parse_client_query("sort=colour&page=-1"), (ClientQuery::default(), 1));
    }

    #[test]
    fn file_list_query_round_trips_and_invalid_values_are_rejected() {
        for order in FileSortOrder::value_variants() {
            let query = FileListQuery { pattern: "g++ a&b=é".into(), order: *order, is_reversed: true, limit: 7 };
            assert_eq!(parse_file_list_query(&file_list_query_string(&query)), Ok(query));
        }
        assert_eq!(parse_file_list_query("other=1"), Ok(FileListQuery::default()));
        assert!(["sort=colour", "reverse=2", "limit=-1"].iter().all(|query| parse_file_list_query(query).is_err()));
    }
}

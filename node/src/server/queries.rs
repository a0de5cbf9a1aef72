//! Reads and writes the query strings of the web UI and the API.

use clap::ValueEnum;

use super::pages::{percent_decode, percent_encode};
use crate::fault::Fault;
use crate::telemetry::status::{ListOrder, ListQuery};

/// Returns the value of the parameter `name` in a query string, as an HTML form encodes it.
pub(super) fn form_parameter(query: &str, name: &str) -> Option<String> {
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode(&value.replace('+', " ")).trim().to_owned())
}

/// Formats the query string for `/-/files` and `/-/api/list`.
pub fn list_query_string(query: &ListQuery) -> String {
    let ListQuery { pattern, order, is_reversed, limit } = query;
    format!("pattern={}&sort={}&reverse={is_reversed}&limit={limit}", percent_encode(pattern), order.name())
}

/// Parses the result of [`list_query_string`]. Every parameter is optional.
pub(super) fn parse_list_query(query: &str) -> Result<ListQuery, Fault> {
    let invalid = |name: &str, expected: &str| Fault::bad_request(format!("`{name}` must be {expected}"));
    let mut parsed =
        ListQuery { pattern: form_parameter(query, "pattern").unwrap_or_default(), ..ListQuery::default() };
    if let Some(order) = form_parameter(query, "sort") {
        let order = ListOrder::from_str(&order, true);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_query_round_trips_and_invalid_values_are_rejected() {
        for order in ListOrder::value_variants() {
            let query = ListQuery { pattern: "g++ a&b=é".into(), order: *order, is_reversed: true, limit: 7 };
            assert_eq!(parse_list_query(&list_query_string(&query)), Ok(query));
        }
        assert_eq!(parse_list_query("other=1"), Ok(ListQuery::default()));
        assert!(["sort=colour", "reverse=2", "limit=-1"].iter().all(|query| parse_list_query(query).is_err()));
    }
}

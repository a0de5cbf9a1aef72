//! Decides whether a network client sees details or only totals, and handles the key that it can present.
//!
//! Visitors see only what three places list: `has_visitor_view` for endpoints, the `for_visitors` methods for fields,
//! and `public_section` for the sections of a page.

use std::time::Duration;

use http::header::{COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue};
use imirror_base::os::clock::Timestamp;
use imirror_cluster::web_ui_keys::WebUiSecret;

const COOKIE_PREFIX: &str = "imirror_key=";
const PARAMETER_PREFIX: &str = "key=";

/// How much of the site's state a reader sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// A visitor sees totals, nodes and health.
    Totals,
    /// An administrator also sees clients, repositories, files and errors.
    Details,
}

/// The keys that a request presents.
#[derive(Debug, Clone, Default)]
pub struct PresentedKeys(Vec<String>);

/// The reader of a page.
pub struct Viewer {
    pub visibility: Visibility,
    /// The key on which the visibility depends, with its remaining lifetime.
    key: Option<(String, Duration)>,
}

impl PresentedKeys {
    /// Removes the web UI's cookie from `headers`, and returns its values. A browser also sends that cookie with requests
    /// for upstream's content under `/-/`, and upstream must never receive it.
    pub fn take_from_cookies(headers: &mut HeaderMap) -> Option<Self> {
        fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
            let values = headers.get_all(COOKIE).into_iter();
            values.flat_map(|value| value.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
        }
        let keys = cookies(headers).filter_map(|cookie| cookie.strip_prefix(COOKIE_PREFIX.as_bytes()));
        let keys = Vec::from_iter(keys.map(|key| String::from_utf8_lossy(key).into_owned()));
        if keys.is_empty() {
            return None;
        }
        let others = cookies(headers).filter(|it| !it.is_empty() && !it.starts_with(COOKIE_PREFIX.as_bytes()));
        let others = Vec::from_iter(others).join(&b"; "[..]);
        match HeaderValue::from_bytes(&others) {
            Ok(others) if !others.is_empty() => headers.insert(COOKIE, others),
            _ => headers.remove(COOKIE),
        };
        Some(Self(keys))
    }

    /// Adds the keys in the query string of `target`, and returns `target` without them.
    pub fn take_from_query(&mut self, target: &str) -> String {
        let Some((path, query)) = target.split_once('?') else { return target.to_owned() };
        let mut others = Vec::new();
        for parameter in query.split('&') {
            match parameter.strip_prefix(PARAMETER_PREFIX) {
                Some(key) => self.0.push(key.to_owned()),
                None => others.push(parameter),
            }
        }
        if others.is_empty() { path.to_owned() } else { format!("{path}?{}", others.join("&")) }
    }
}

impl Viewer {
    /// `is_listed` is whether the client's address is in `[clients] web_ui`.
    pub fn identify(is_listed: bool, keys: PresentedKeys, secret: &WebUiSecret, now: Timestamp) -> Self {
        let valid = keys.0.into_iter().filter_map(|key| secret.remaining_lifetime(&key, now).map(|left| (key, left)));
        let key = valid.max_by_key(|(_, left)| *left).filter(|_| !is_listed);
        Self { visibility: if is_listed || key.is_some() { Visibility::Details } else { Visibility::Totals }, key }
    }

    /// Returns the time after which this viewer becomes a visitor, if there is one.
    pub(crate) fn remaining_lifetime(&self) -> Option<Duration> {
        self.key.as_ref().map(|(_, left)| *left)
    }

    /// Makes the browser present the viewer's key on the other pages too.
    pub fn set_cookie(&self, response_headers: &mut HeaderMap) {
        let Some((key, left)) = &self.key else { return };
        let cookie = format!("{COOKIE_PREFIX}{key}; Path=/-/; Max-Age={}; HttpOnly; SameSite=Lax", left.as_secs());
        response_headers.extend(HeaderValue::try_from(cookie).ok().map(|cookie| (SET_COOKIE, cookie)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_is_taken_from_the_cookies() {
        for (sent, keys, remaining) in [
            (&["a=1;b=2"][..], "", Some("a=1;b=2")),
            (&["imirror_key=k"], "k", None),
            (&["a=1; imirror_key=k", "imirror_key=l;b=é;"], "kl", Some("a=1; b=é")),
        ] {
            let mut headers =
                HeaderMap::from_iter(sent.iter().map(|value| (COOKIE, value.as_bytes().try_into().unwrap())));
            assert_eq!(PresentedKeys::take_from_cookies(&mut headers).unwrap_or_default().0.concat(), keys);
            assert_eq!(headers.get(COOKIE).map(HeaderValue::as_bytes), remaining.map(str::as_bytes));
        }
    }

    #[test]
    fn only_the_key_is_taken_from_the_query() {
        let mut keys = PresentedKeys::default();
        let targets = ["/-/", "/-/?key=k", "/-/?a&key=l&monkey=2"].map(|target| keys.take_from_query(target));
        assert_eq!(targets, ["/-/", "/-/", "/-/?a&monkey=2"]);
        assert_eq!(keys.0, ["k", "l"]);
    }
}

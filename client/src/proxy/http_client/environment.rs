//! Finds the proxy through which this machine or this user reaches HTTPS servers.

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use imirror_common::proxy_url::{InvalidProxyUrl, ProxyUrl, proxy_variable_text};

use crate::tools::parse_environment_file;

/// The meaning of the variables `https_proxy`, `all_proxy` and `no_proxy`.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ProxyVariables {
    /// The proxy if one is set, or the reason why it cannot be used.
    pub(crate) proxy: Option<Result<ProxyUrl, String>>,
    /// The hosts that are reached without the proxy, separated by commas.
    pub(crate) exceptions: String,
}

impl ProxyVariables {
    /// Reads the variables from the environment, or else from /etc/environment, which systemd and sudo do not apply.
    pub(crate) fn of_machine() -> Self {
        Self::parse(read_variable, &read_etc_environment())
    }

    /// Reads the variables that the local proxy's systemd service uses.
    pub(crate) fn of_service() -> Self {
        Self::parse(|_| None, &read_etc_environment())
    }

    /// Reads the variables from the environment only, as the user's own programs do.
    pub(crate) fn of_user() -> Self {
        Self::parse(read_variable, "")
    }

    pub(in crate::proxy) fn parse(environment: impl Fn(&str) -> Option<String>, file: &str) -> Self {
        let variables = parse_environment_file(file);
        let in_file = |name: &str| variables.get(name).filter(|value| !value.is_empty()).cloned();
        let value = |name: &str| {
            let upper_case = name.to_ascii_uppercase();
            // As in curl, an empty `no_proxy` does not hide `NO_PROXY`. Either variable overrides the settings file.
            let value = [name, &upper_case].into_iter().filter_map(&environment).min_by_key(String::is_empty);
            value.or_else(|| in_file(name)).or_else(|| in_file(&upper_case)).filter(|value| !value.is_empty())
        };
        let proxy =
            ["https_proxy", "all_proxy"].into_iter().find_map(|name| Some(parse_supported_proxy(name, &value(name)?)));
        let exceptions = if proxy.is_some() { value("no_proxy").unwrap_or_default() } else { String::new() };
        Self { proxy, exceptions }
    }

    /// Returns the proxy for the HTTPS server `origin`, or `None` for a direct connection.
    pub(super) fn proxy_for(&self, origin: &Uri) -> Result<Option<ProxyUrl>, String> {
        // The matcher only evaluates the exceptions, because it silently ignores a proxy that it cannot parse.
        let matcher = Matcher::builder().all("placeholder").no(self.exceptions.clone()).build_lossy();
        if matcher.intercept(origin).is_none() {
            return Ok(None);
        }
        self.proxy.clone().transpose()
    }
}

/// Parses a proxy that the local proxy can use. The error names the `setting`.
pub(crate) fn parse_supported_proxy(setting: &str, url: &str) -> Result<ProxyUrl, String> {
    match url.parse::<ProxyUrl>() {
        Ok(proxy) if !proxy.is_tls => Ok(proxy),
        Err(InvalidProxyUrl::Malformed) => Err(format!("{setting} sets an invalid proxy; use http://HOST:PORT")),
        _ => Err(format!("{setting} sets a SOCKS or HTTPS proxy, and the local proxy supports only http:// proxies")),
    }
}

fn read_variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| proxy_variable_text(&value))
}

fn read_etc_environment() -> String {
    String::from_utf8_lossy(&std::fs::read("/etc/environment").unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_for(variable: Option<&str>, origin: &str) -> Result<Option<String>, String> {
        let file = "# https_proxy=http://old.example.org\nexport HTTPS_PROXY=\"http://file.example.org:3128\"\n\
            no_proxy=.internal.example.org\n";
        let variables =
            ProxyVariables::parse(|name| variable.filter(|_| name == "https_proxy").map(String::from), file);
        Ok(variables.proxy_for(&origin.parse().unwrap())?.map(|proxy| proxy.address(80)))
    }

    #[test]
    fn proxy_variable_takes_precedence_over_etc_environment() {
        assert_eq!(proxy_for(None, "https://example.org"), Ok(Some("file.example.org:3128".into())));
        assert_eq!(
            proxy_for(Some("A\\b:é^@own.example.org"), "https://example.org"),
            Ok(Some("own.example.org:80".into()))
        );
        assert_eq!(proxy_for(Some(""), "https://example.org"), Ok(None));
        assert_eq!(proxy_for(None, "https://index.internal.example.org"), Ok(None));
    }

    #[test]
    fn unusable_proxy_is_an_error_that_names_the_variable() {
        for proxy in ["http://a b", "ftp://example.org", "https://example.org", "example.org:port"] {
            assert!(proxy_for(Some(proxy), "https://example.org").unwrap_err().starts_with("https_proxy "));
        }
    }

    #[test]
    fn empty_variable_does_not_hide_its_upper_case_form() {
        let environment = |name: &str| Some(if name == "HTTPS_PROXY" { "example.org" } else { "" }.to_owned());
        assert!(ProxyVariables::parse(environment, "").proxy.is_some());
    }
}

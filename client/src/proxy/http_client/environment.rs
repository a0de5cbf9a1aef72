//! Finds the proxies that the administrator has configured for this machine.

use hyper_util::client::proxy::matcher::Matcher;

use crate::tools::parse_environment_file;

/// Reads the proxy variables from the environment, or else from /etc/environment, which systemd and sudo do not apply.
pub(in crate::proxy) fn upstream_proxies_of_machine() -> Matcher {
    parse_proxy_variables(
        |name| std::env::var(name).ok(),
        &std::fs::read_to_string("/etc/environment").unwrap_or_default(),
    )
}

/// Reads the proxy variables from the environment only, as the user's own programs do.
pub(in crate::proxy) fn upstream_proxies_of_user() -> Matcher {
    parse_proxy_variables(|name| std::env::var(name).ok(), "")
}

fn parse_proxy_variables(environment: impl Fn(&str) -> Option<String>, file: &str) -> Matcher {
    let variables = parse_environment_file(file);
    let in_file = |name: &str| variables.get(name).filter(|value| !value.is_empty()).cloned();
    let value = |name: &str| {
        let upper_case = name.to_ascii_uppercase();
        let value = environment(name).or_else(|| environment(&upper_case));
        value.or_else(|| in_file(name)).or_else(|| in_file(&upper_case)).unwrap_or_default()
    };
    Matcher::builder().all(value("all_proxy")).https(value("https_proxy")).no(value("no_proxy")).build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_variable_takes_precedence_over_etc_environment() {
        let file = "# https_proxy=http://old.example.org\nexport HTTPS_PROXY=\"http://file.example.org:3128\"\n\
            no_proxy=.internal.example.org\n";
        let proxy_for = |variable: Option<&str>, origin: &str| {
            let proxies =
                parse_proxy_variables(|name| variable.filter(|_| name == "https_proxy").map(String::from), file);
            proxies.intercept(&origin.parse().unwrap()).map(|proxy| proxy.uri().to_string())
        };
        assert_eq!(proxy_for(None, "https://example.org").unwrap(), "http://file.example.org:3128/");
        assert_eq!(proxy_for(Some("own.example.org:80"), "https://example.org").unwrap(), "http://own.example.org:80/");
        assert_eq!(proxy_for(Some(""), "https://example.org"), None);
        assert_eq!(proxy_for(None, "https://index.internal.example.org"), None);
    }
}

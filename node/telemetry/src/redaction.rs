//! Redacts the secrets in URLs in everything that the node displays or logs.

use std::borrow::Cow;

pub use imirror_common::privacy::redact_secrets_in_urls;

use imirror_content::repository::TopLevelMetadataStatus;

use super::status::{
    ChecksumInRepositoryMetadata, DownloadProgress, FileStateAndHistory, Health, ImportProgress, LoggedRequest,
    PeerStatusReport, PrefetchPackageStatus, PrefetcherStatus, PreparationStatus, RecentFailure, RecentRequest,
    RepositoryStatus, SiteMemberStatus, SiteStatus, Status, UrlLogEvent, UrlLookupResult, WhyCommandResult,
};

/// A value with text fields that must be redacted before it is displayed or returned by the API.
pub trait RedactSecrets {
    /// Redacts everything that looks like a secret, in place.
    fn hide(&mut self);

    fn hidden(mut self) -> Self
    where
        Self: Sized,
    {
        self.hide();
        self
    }
}

impl RedactSecrets for String {
    fn hide(&mut self) {
        if let Cow::Owned(clean) = redact_secrets_in_urls(self) {
            *self = clean;
        }
    }
}

impl<T: RedactSecrets> RedactSecrets for Vec<T> {
    fn hide(&mut self) {
        self.iter_mut().for_each(T::hide);
    }
}

impl<T: RedactSecrets> RedactSecrets for Option<T> {
    fn hide(&mut self) {
        if let Some(value) = self {
            value.hide();
        }
    }
}

macro_rules! hide {
    ($($type:ident { $($text:ident),+ })+) => {
        $(impl RedactSecrets for $type {
            fn hide(&mut self) {
                $(self.$text.hide();)+
            }
        })+
    };
}

// These are the fields that can contain a URL, and so a secret. A test checks that this list includes every such field
// of `Status` and `Health`.
hide! {
    Status { site, downloads, repos, helper, errors, recent_requests, preparation }
    PreparationStatus { missing }
    RecentRequest { url }
    SiteStatus { nodes, repository_savings }
    SiteMemberStatus { report }
    PeerStatusReport { downloads, errors, repos, helper, health, recent_requests, preparation }
    DownloadProgress { url }
    RepositoryStatus { name, upstreams, metalink, roots }
    TopLevelMetadataStatus { url }
    PrefetcherStatus { doing, current, missing }
    RecentFailure { what, why }
    Health { degraded, unreachable, skipped_mirrors, checksum_mismatches, logins, refused_hosts }
    UrlLookupResult { url, key, download, would, sources, said }
    ChecksumInRepositoryMetadata { root }
    PrefetchPackageStatus { url, error }
    ImportProgress { refused, error }
    WhyCommandResult { name, found }
    FileStateAndHistory { now, requests, reasons }
    LoggedRequest { url }
    UrlLogEvent { url, why }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    /// Replaces every string in `example` with a URL that contains a secret, except in the fields listed in
    /// `exceptions`.
    fn fill_strings_with_secret_url<T: serde::Serialize + serde::de::DeserializeOwned>(
        example: T,
        exceptions: &[&str],
    ) -> T {
        fn replace_json_strings(value: &mut Value, exceptions: &[&str]) {
            match value {
                Value::String(text) => *text = "https://dl.example.org/hV7sQ2pLx9KdTz4R/deb".into(),
                Value::Array(all) => all.iter_mut().for_each(|value| replace_json_strings(value, exceptions)),
                Value::Object(all) => {
                    all.iter_mut()
                        .filter(|(name, _)| !exceptions.contains(&name.as_str()))
                        .for_each(|(_, value)| replace_json_strings(value, exceptions));
                }
                _ => {}
            }
        }
        let mut value = serde_json::to_value(example).unwrap();
        replace_json_strings(&mut value, exceptions);
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn every_text_field_of_the_status_is_redacted() {
        let mut status = Status::example();
        let failure = RecentFailure { at: status.node.started, what: "x".into(), why: "x".into(), times: 1 };
        status.errors.push(failure);
        status.repos[0].metalink = Some("x".into());
        (status.helper.current, status.helper.missing) = (Some(status.downloads[0].clone()), vec!["x".into()]);
        let health = Health {
            degraded: vec!["x".into()],
            unreachable: vec!["x".into()],
            skipped_mirrors: vec!["x".into()],
            checksum_mismatches: vec!["x".into()],
            logins: vec!["x".into()],
            refused_hosts: vec!["x".into()],
            reaches_other_hosts: false,
        };
        let outcome = imirror_content::rules::outcome::Outcome::Hit;
        status.recent_requests.push(RecentRequest { at: status.node.started, url: "x".into(), outcome, bytes: 1 });
        status.site.nodes[0].report = Some(PeerStatusReport::from_status(status.clone(), health.clone()));
        // These fields never contain a URL. They hold names, IDs, addresses, times, or a hierarchy code with a host.
        let exceptions = ["node", "id", "name", "address", "state", "source", "at", "outcome"];
        let seen = [
            serde_json::to_string(&fill_strings_with_secret_url(status, &exceptions).hidden()).unwrap(),
            serde_json::to_string(&fill_strings_with_secret_url(health, &exceptions).hidden()).unwrap(),
        ];
        for text in seen {
            assert!(text.contains("https://dl.example.org/***/deb") && !text.contains("hV7s"), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn redaction_is_idempotent_for_any_text(text in "(https?://)?\\PC{0,60}") {
            let clean = redact_secrets_in_urls(&text).into_owned();
            proptest::prop_assert_eq!(redact_secrets_in_urls(&clean).into_owned(), clean);
        }
    }
}

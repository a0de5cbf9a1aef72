//! Checks the parsers of the files that contain logins, and the choice of the URLs to which a login is sent.
#![cfg_attr(fuzzing, no_main)]

use imirror::cli::convert_to_url_file;
use imirror_content::Url;
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_proxy::logins::{BaseUrl, parse_url_file};
use libfuzzer_sys::fuzz_target;

/// The password and the token in the seeds.
const SECRET: &str = "hunter2";

fuzz_target!(|input: &str| {
    let Some((requested, text)) = input.split_once('\n') else { return };
    let converted = convert_to_url_file(text.as_bytes());
    let converted = converted.map(|file| parse_url_file(&file).expect("the node rejects a converted file"));
    for result in [converted, parse_url_file(text)] {
        match result {
            Ok(bases) => bases.iter().for_each(|base| check_base_url(base, requested)),
            Err(message) => assert!(!message.contains(SECRET), "{message}"),
        }
    }
});

fn check_base_url(base: &BaseUrl, requested: &str) {
    assert!(base.url.is_https() && base.url.as_str().ends_with('/'));
    assert_eq!(Url::parse(base.url.as_str()).as_ref(), Ok(&base.url), "the URL is not canonical");
    if let Ok(url) = Url::parse(requested)
        && base.covers(&url)
    {
        assert!(url.is_https() && url.authority() == base.url.authority());
        let path = url.path().to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/");
        assert!(!path.split('/').any(|segment| segment == ".."), "the path leaves the base URL");
    }
}

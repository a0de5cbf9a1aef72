use super::*;
use crate::redirect::is_same_origin;

const SAMPLE_SHA256_HEX: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn rewrite_test_page(text: &str) -> (String, Vec<(String, bool)>) {
    let base = Url::parse("https://index.example.org/simple/a/").unwrap();
    let mut digests = Vec::new();
    let page =
        rewrite_links(text.replace("SHA", SAMPLE_SHA256_HEX).as_bytes(), &base, LinkFragments::WithDigest, |file| {
            digests.extend(file.digest.map(|digest| (file.url.to_string(), digest.hex() == SAMPLE_SHA256_HEX)));
            digests
                .extend(file.metadata_digest.map(|digest| ("metadata".to_owned(), digest.hex() == SAMPLE_SHA256_HEX)));
            LinkDestination::Cache
        });
    (String::from_utf8(page.unwrap()).unwrap().replace(SAMPLE_SHA256_HEX, "SHA"), digests)
}

#[test]
fn links_in_unusual_markup_are_rewritten() {
    for (link, rewritten_link) in [
        (
            r#"<a href="https://files.example.org/a-1.whl#sha256=SHA" data-yanked="">a</a>"#,
            r#"<a href="/HTTPS///files.example.org/a-1.whl#sha256=SHA" data-yanked="">a</a>"#,
        ),
        ("<A class=x HREF = '../../f/a-1.whl' >", "<A class=x HREF = '/HTTPS///index.example.org/f/a-1.whl' >"),
        ("<a href=a-1.whl>x</a>", r#"<a href="/HTTPS///index.example.org/simple/a/a-1.whl">x</a>"#),
        (r#"<a href="//b.example.org:81/?a=1&amp;b=2">"#, r#"<a href="/HTTPS///b.example.org:81/?a=1&amp;b=2">"#),
        ("<a href='/a?b&#38;amp;c'>", "<a href='/HTTPS///index.example.org/a?b&amp;amp;c'>"),
        (r#"<a href="http://b.example.org/a%2B.whl">"#, r#"<a href="/b.example.org/a%2B.whl">"#),
        (r#"<a data-x="a>b" href="/a.whl">"#, r#"<a data-x="a>b" href="/HTTPS///index.example.org/a.whl">"#),
        (
            r#"<base href="https://b.example.org/c/"><a href="a.whl">"#,
            r#"<base href="/HTTPS///b.example.org/c/"><a href="/HTTPS///b.example.org/c/a.whl">"#,
        ),
    ] {
        assert_eq!(rewrite_test_page(link).0, rewritten_link, "{link}");
    }
    for same in [
        r##"<a href="mailto:a@example.org">, <a href="#top">, <a name="x">, <a>, <a href"##,
        r#"<!-- <a href="/a.whl"> --><abbr href="/a.whl"><link href="/a.css">"#,
        "<a href=\"/a.whl",
        "",
        "< <a",
    ] {
        let expected = if same.ends_with("/a.whl") { "<a href=\"/HTTPS///index.example.org/a.whl" } else { same };
        assert_eq!(rewrite_test_page(same), (expected.to_owned(), vec![]), "{same}");
    }
}

#[test]
fn json_page_is_unchanged_except_for_links() {
    let text = r#"{"meta": {"url": "/x"}, "files": [
            {"url": "https:\/\/f.example.org/a-1.whl", "hashes": {"sha256": "SHA", "md5": "1"}, "size": 10.50},
            {"hashes": {}, "url": "../b/a-2.whl", "yanked": "\"url\": {"}], "url": "/y"}"#;
    let expected = text
        .replace(r"https:\/\/f.example.org/a-1.whl", "/HTTPS///f.example.org/a-1.whl#sha256=SHA")
        .replace("../b", "/HTTPS///index.example.org/simple/b");
    let digests = vec![("https://f.example.org/a-1.whl".to_owned(), true)];
    assert_eq!(rewrite_test_page(text), (expected, digests));
}

#[test]
fn json_link_gets_the_preferred_hash_in_its_fragment() {
    for (fragment, hashes, expected) in [
        ("", r#""md5": "1", "sha512": "2""#, "#sha512=2"),
        ("#egg=a", r#""sha256": "SHA""#, "#sha256=SHA&egg=a"),
        ("#sha256=SHA", r#""sha256": "SHA""#, "#sha256=SHA"),
        ("", r#""unknown": "1""#, ""),
    ] {
        let text = format!(r#"{{"files": [{{"hashes": {{{hashes}}}, "url": "/a.whl{fragment}"}}]}}"#);
        let link = format!(r#""/HTTPS///index.example.org/a.whl{expected}""#);
        assert!(rewrite_test_page(&text).0.contains(&link), "{text}");
    }
}

#[test]
fn metadata_digest_is_read_in_both_formats() {
    for text in [
        r#"<a data-core-metadata="sha256=SHA" href="a.whl"><a data-core-metadata="true" href="b.whl">"#,
        r#"<a href="a.whl" data-dist-info-metadata="sha256=SHA">"#,
        r#"{"files": [{"url": "a", "core-metadata": {"sha256": "SHA"}}, {"url": "b", "core-metadata": true}]}"#,
    ] {
        assert_eq!(rewrite_test_page(text).1, [("metadata".to_owned(), true)], "{text}");
    }
}

#[test]
fn page_beyond_a_limit_is_refused() {
    let url = Url::parse("https://index.example.org/simple/a/").unwrap();
    let base = format!("<base href='/{}/'>", "x".repeat(4000));
    for (text, expected_error) in [
        (format!("{{{}", "[".repeat(JSON_DEPTH_MAX)), PageRewriteError::Depth),
        ("<a href=>".repeat(LINKS_PER_PAGE_MAX + 1), PageRewriteError::Links),
        // These links add nothing to the output, but the length of the `<base>` URL counts towards the size limit for a
        // rewritten page once for each link.
        (base + &"<a href=#>".repeat(REWRITTEN_PAGE_BYTES_MAX / 4000), PageRewriteError::Output),
    ] {
        assert_eq!(
            rewrite_links(text.as_bytes(), &url, LinkFragments::WithDigest, |_| LinkDestination::Cache).err(),
            Some(expected_error)
        );
    }
}

#[test]
fn private_page_routes_only_links_to_its_own_server_through_the_node() {
    let index = Url::parse("https://example.org/simple/a/").unwrap();
    let redirected = Url::parse("https://files.example.org/a/").unwrap();
    for (base, link, expected) in [
        (&index, "<a href='a.whl'>", "<a href='/HTTPS///example.org/simple/a/a.whl'>"),
        (&index, "<a href='https://files.example.org/a.whl#x'>", "<a href='https://files.example.org/a.whl#x'>"),
        (&index, "<a href='//example.org:8443/a.whl'>", "<a href='https://example.org:8443/a.whl'>"),
        (&index, "<a href='http://example.org/a.whl'>", "<a href='http://example.org/a.whl'>"),
        (&redirected, "<a href='a.whl'>", "<a href='https://files.example.org/a/a.whl'>"),
        (
            &index,
            "<base href='//b.example.org/'><a href='a.whl'>",
            "<base href='/HTTPS///b.example.org/'><a href='https://b.example.org/a.whl'>",
        ),
    ] {
        let route = |file: LinkedFile| {
            if is_same_origin(&index, &file.url) { LinkDestination::Cache } else { LinkDestination::Direct }
        };
        assert_eq!(
            String::from_utf8(rewrite_links(link.as_bytes(), base, LinkFragments::WithDigest, route).unwrap()).unwrap(),
            expected
        );
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_page_does_not_panic(text in "(<a |<base |href=|[\\[\\]{}<>\"'=#:/,]|url|files|\\PC){0,40}") {
        let base = Url::parse("https://index.example.org/simple/a/").unwrap();
        for text in [text.clone(), format!("{{{text}"), format!("{{\"files\": [{{{text}")] {
            rewrite_links(text.as_bytes(), &base, LinkFragments::WithDigest, |_| LinkDestination::Cache).unwrap();
        }
    }
}

#[test]
fn json_link_gets_its_digest_only_on_request() {
    let base = Url::parse("https://example.org/simple/a/").unwrap();
    let page = format!(r#"{{"files": [{{"url": "a.whl", "hashes": {{"sha256": "{SAMPLE_SHA256_HEX}"}}}}]}}"#);
    let rewritten = |fragments| {
        String::from_utf8(rewrite_links(page.as_bytes(), &base, fragments, |_| LinkDestination::Direct).unwrap())
            .unwrap()
    };
    let link = "https://example.org/simple/a/a.whl";
    assert_eq!(rewritten(LinkFragments::Unchanged), page.replace("a.whl", link));
    assert_eq!(
        rewritten(LinkFragments::WithDigest),
        page.replace("a.whl", &format!("{link}#sha256={SAMPLE_SHA256_HEX}"))
    );
}

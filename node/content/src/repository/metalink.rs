//! Parses mirror lists: metalinks (version 3.0 or RFC 5854) and plain lists with one base URL per line. A metalink also
//! contains the digests of the repository's `repomd.xml`. This module does no I/O.

use quick_xml::Reader;
use quick_xml::XmlVersion::Explicit1_0;
use quick_xml::events::{BytesStart, Event};
use serde::{Deserialize, Serialize};

use crate::{Algorithm, Digest, Url};

/// Maximum number of mirrors taken from a mirror list. The nearest mirrors come first, and a request tries only a few.
pub const MIRRORS_PER_LIST_MAX: usize = 32;

/// The suffix of every mirror URL in a metalink. These URLs point to the repository's `repomd.xml`, not to its base
/// directory.
pub const REPOMD_PATH: &str = "/repodata/repomd.xml";
pub(crate) const REPOMD_NAME: &str = "repomd.xml";

/// Maximum number of older `repomd.xml` versions taken from a metalink.
const OLDER_REPOMD_VERSIONS_MAX: usize = 32;
/// Maximum number of digests taken from a metalink for each version of `repomd.xml`.
const DIGESTS_PER_REPOMD_VERSION_MAX: usize = 8;

/// The content of a metalink or mirror list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MirrorList {
    /// The base URLs of the mirrors, in order of preference.
    pub mirrors: Vec<Url>,
    /// The versions of `repomd.xml` that are valid, if the mirror list is a metalink that lists their digests.
    pub repomd: Option<RepomdVersions>,
}

/// The versions of `repomd.xml` that a repository's metalink lists as valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepomdVersions {
    pub current: RepomdVersion,
    pub older: Vec<RepomdVersion>,
}

/// One version of `repomd.xml` as a metalink describes it. The fields contain no characters that need escaping in XML.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepomdVersion {
    /// The modification time in seconds since the Unix epoch.
    pub timestamp: Option<u64>,
    pub size: Option<u64>,
    /// Pairs of an algorithm name, such as `sha256`, and a hexadecimal digest.
    pub hashes: Vec<(String, String)>,
}

/// The reason why a document cannot be used as a mirror list.
#[derive(Debug, thiserror::Error)]
pub enum BadMirrorList {
    #[error("not valid XML: {0}")]
    Xml(#[from] quick_xml::Error),
    #[error("the mirror list is not valid UTF-8")]
    Encoding,
    #[error("the mirror list contains no HTTP or HTTPS repository mirror")]
    NoMirrors,
}

/// Parses a metalink or a plain mirror list. Mirrors that use neither HTTP nor HTTPS are skipped.
///
/// # Errors
/// Fails if the document is not UTF-8, is malformed XML, or contains no usable mirror.
pub fn parse_mirror_list(document: &[u8]) -> Result<MirrorList, BadMirrorList> {
    let text = std::str::from_utf8(document).map_err(|_| BadMirrorList::Encoding)?;
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let is_xml = text.starts_with('<');
    let candidates: Vec<Url> = if is_xml {
        let mut found = parse_ranked_mirror_urls(text)?;
        // The sort is stable, so mirrors of equal rank keep their order in the document.
        found.sort_by_key(|(rank, _)| *rank);
        found.into_iter().filter_map(|(_, url)| parse_mirror_base_url(url.trim().strip_suffix(REPOMD_PATH)?)).collect()
    } else {
        text.lines().filter_map(|line| parse_mirror_base_url(line.trim())).collect()
    };
    let mut mirrors = Vec::new();
    for mirror in candidates {
        if mirrors.len() < MIRRORS_PER_LIST_MAX && !mirrors.contains(&mirror) {
            mirrors.push(mirror);
        }
    }
    if mirrors.is_empty() {
        return Err(BadMirrorList::NoMirrors);
    }
    let repomd = if is_xml { parse_repomd_versions(text) } else { None };
    Ok(MirrorList { mirrors, repomd })
}

/// Extracts the current and older versions of `repomd.xml` that a metalink lists as valid. Returns `None` if the
/// document has no digest for that file.
fn parse_repomd_versions(text: &str) -> Option<RepomdVersions> {
    let mut reader = Reader::from_str(text);
    let mut repomd = RepomdVersions::default();
    let mut is_in_repomd = false;
    let mut is_in_alternate = false;
    // Holds the name, `type` attribute and text of the element that is being read.
    let mut open_element: Option<(String, Option<String>, String)> = None;
    loop {
        let event = reader.read_event().ok()?;
        match &event {
            Event::Start(tag) if tag.local_name().as_ref() == "file" => {
                is_in_repomd = attribute_value(tag, "name").ok()?.as_deref() == Some(REPOMD_NAME);
            }
            Event::Start(tag) if is_in_repomd && tag.local_name().as_ref() == "alternate" => {
                is_in_alternate = true;
                repomd.older.push(RepomdVersion::default());
            }
            Event::Start(tag) if is_in_repomd => {
                open_element =
                    Some((tag.local_name().as_ref().to_owned(), attribute_value(tag, "type").ok()?, String::new()));
            }
            Event::Text(part) => {
                if let Some((.., text)) = &mut open_element {
                    text.push_str(part);
                }
            }
            Event::End(tag) if tag.local_name().as_ref() == "alternate" => is_in_alternate = false,
            Event::End(tag) if tag.local_name().as_ref() == "file" && is_in_repomd => break,
            Event::End(_) => {
                let version = if is_in_alternate { repomd.older.last_mut()? } else { &mut repomd.current };
                if let Some((name, kind, text)) = open_element.take() {
                    version.set_field_from_element(&name, kind.as_deref(), text.trim());
                }
            }
            Event::Eof => break,
            _ => {}
        }
    }
    repomd.older.retain(|version| !version.hashes.is_empty());
    repomd.older.truncate(OLDER_REPOMD_VERSIONS_MAX);
    (!repomd.current.hashes.is_empty()).then_some(repomd)
}

impl RepomdVersions {
    /// Returns a digest and the size in bytes for each version of `repomd.xml` that the metalink lists, starting with
    /// the current version. The digest is SHA-256 if the metalink has one.
    pub fn digests_and_sizes(&self) -> impl Iterator<Item = (Digest, Option<u64>)> {
        std::iter::once(&self.current)
            .chain(&self.older)
            .filter_map(|version| Some((version.preferred_digest()?, version.size)))
    }
}

impl RepomdVersion {
    /// Describes a version of `repomd.xml` by that file's digest and size.
    pub fn new(digest: &Digest, size: Option<u64>) -> Self {
        Self { timestamp: None, size, hashes: vec![(digest.algorithm().name().to_owned(), digest.hex())] }
    }

    fn preferred_digest(&self) -> Option<Digest> {
        use Algorithm::*;
        let digest_with = |algorithm: Algorithm| {
            let (_, hex) = self.hashes.iter().find(|(kind, _)| kind == algorithm.name())?;
            Digest::from_hex(algorithm, hex)
        };
        // Prefer SHA-256, which repository metadata also uses, so that a file is cached under a single digest.
        [Sha256, Sha512, Sha384, Sha1, Md5].into_iter().find_map(digest_with)
    }

    fn set_field_from_element(&mut self, element: &str, kind: Option<&str>, text: &str) {
        match element {
            "timestamp" => self.timestamp = text.parse().ok(),
            "size" => self.size = text.parse().ok(),
            "hash" => {
                // RFC 5854 spells algorithm names with a hyphen, as in `sha-256`.
                let kind = kind.unwrap_or_default().replace('-', "").to_ascii_lowercase();
                let digits = match kind.as_str() {
                    "md5" => 32,
                    "sha1" => 40,
                    "sha224" => 56,
                    "sha256" => 64,
                    "sha384" => 96,
                    "sha512" => 128,
                    _ => return,
                };
                if text.len() == digits
                    && text.bytes().all(|b| b.is_ascii_hexdigit())
                    && self.hashes.len() < DIGESTS_PER_REPOMD_VERSION_MAX
                {
                    self.hashes.push((kind, text.to_ascii_lowercase()));
                }
            }
            _ => {}
        }
    }
}

/// Returns the mirror URL in every `<url>` element of a metalink, with the mirror's rank, where lower is better.
fn parse_ranked_mirror_urls(text: &str) -> Result<Vec<(u32, String)>, quick_xml::Error> {
    let mut reader = Reader::from_str(text);
    let mut found = Vec::new();
    let mut open_element: Option<(u32, String)> = None;
    loop {
        let event = reader.read_event()?;
        match (&event, &mut open_element) {
            (Event::Start(tag), _) if tag.local_name().as_ref() == "url" => {
                open_element = Some((mirror_rank(tag)?, String::new()))
            }
            (Event::Text(part), Some((_, url))) => url.push_str(part),
            (Event::CData(part), Some((_, url))) => url.push_str(part),
            (Event::GeneralRef(name), Some((_, url))) => {
                url.extend(name.resolve_char_ref()?);
                // Only `&amp;` matters, because a URL cannot contain the other characters that XML escapes.
                url.extend((&**name == "amp").then_some('&'));
            }
            (Event::End(tag), Some(_)) if tag.local_name().as_ref() == "url" => found.extend(open_element.take()),
            (Event::Eof, _) => return Ok(found),
            _ => {}
        }
    }
}

/// Returns a mirror's rank, where lower is better. The rank comes from `priority` (RFC 5854 4.2.16.2, where 1 is best)
/// or from the `preference` of Metalink 3.0 (where 100 is best).
fn mirror_rank(tag: &BytesStart<'_>) -> Result<u32, quick_xml::Error> {
    let number = |name| -> Result<Option<u32>, quick_xml::Error> {
        Ok(attribute_value(tag, name)?.and_then(|value| value.trim().parse().ok()))
    };
    let by_preference = number("preference")?.map(|preference| 100_u32.saturating_sub(preference));
    Ok(number("priority")?.or(by_preference).unwrap_or(u32::MAX))
}

fn attribute_value(tag: &BytesStart<'_>, name: &str) -> Result<Option<String>, quick_xml::Error> {
    let attribute = tag.try_get_attribute(name)?;
    Ok(attribute.map(|attribute| attribute.normalized_value(Explicit1_0)).transpose()?.map(|value| value.into_owned()))
}

/// Parses a mirror's base URL and removes any trailing slash. URLs with a query string are rejected, as are URLs with a
/// variable such as `$basearch`, whose value only the client knows.
fn parse_mirror_base_url(url: &str) -> Option<Url> {
    let url = url.trim_end_matches('/');
    Url::parse(url).ok().filter(|base| base.query().is_none() && !url.contains('$'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirrors_from_url_elements(urls: &str) -> Result<Vec<String>, String> {
        let document = format!("<?xml version=\"1.0\"?><metalink><files>{urls}</files></metalink>");
        let list = parse_mirror_list(document.as_bytes()).map_err(|e| e.to_string())?;
        Ok(list.mirrors.iter().map(ToString::to_string).collect())
    }

    const FEDORA_METALINK: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<!DOCTYPE metalink [<!ENTITY lol "lol"><!ENTITY lots "&lol;&lol;&lol;">]>
<metalink version="3.0" xmlns="http://www.metalinker.org/" type="dynamic" xmlns:mm0="http://example.org/mirrormanager">
 <files>
  <file name="repomd.xml">
   <mm0:timestamp>1730000000</mm0:timestamp>
   <size>7425</size>
   <verification><hash type="sha256">ab</hash></verification>
   <mm0:alternates><mm0:alternate><size>1</size></mm0:alternate></mm0:alternates>
   <resources maxconnections="1">
    <url protocol="rsync" type="rsync" location="DE" preference="100">rsync://near.example.org/fedora/repodata/repomd.xml</url>
    <url protocol="http" type="http" location="FR" preference="98">
      http://far.example.org/a&amp;b/&#x66;edora/repodata/repomd.xml
    </url>
    <url protocol="https" type="https" location="DE" preference="100">https://near.example.org/fedora/repodata/repomd.xml</url>
    <url protocol="http" type="http" location="DE" preference="100"><![CDATA[http://near.example.org/fedora/repodata/repomd.xml]]></url>
    <url protocol="https" type="https" location="DE" preference="99">https://near.example.org/fedora/repodata/repomd.xml</url>
   </resources>
  </file>
 </files>
</metalink>"#;

    #[test]
    fn fedora_metalink_yields_http_mirrors_by_preference() {
        let list = parse_mirror_list(FEDORA_METALINK.as_bytes()).unwrap();
        let bases: Vec<_> = list.mirrors.iter().map(ToString::to_string).collect();
        let expected =
            ["https://near.example.org/fedora", "http://near.example.org/fedora", "http://far.example.org/a&b/fedora"];
        assert_eq!(bases, expected);
    }

    #[test]
    fn mirrors_are_sorted_by_rank_and_limited() {
        let url = |attributes: &str, url: &str| format!("<url {attributes}>{url}/repodata/repomd.xml</url>");
        let all = [
            url("", "http://unranked.example.org/x"),
            url("priority=\"2\"", "http://second.example.org:8080/x"),
            url("priority=\"1\"", "http://first.example.org"),
            url("preference=\"many\"", "http://odd.example.org/x"),
        ];
        let expected = [
            "http://first.example.org/",
            "http://second.example.org:8080/x",
            "http://unranked.example.org/x",
            "http://odd.example.org/x",
        ];
        assert_eq!(mirrors_from_url_elements(&all.concat()).unwrap(), expected);
        let many: String = (0..100).map(|i| url("", &format!("http://m{i}.example.org/x"))).collect();
        assert_eq!(mirrors_from_url_elements(&many).unwrap().len(), MIRRORS_PER_LIST_MAX);
    }

    #[test]
    fn plain_mirror_list_yields_usable_base_urls() {
        let text = "\u{feff}# repo = baseos-10 arch = x86_64\r\nhttps://one.example.org/10/BaseOS/x86_64/os/\r\n\n\
                    http://two.example.org/os\nhttp://two.example.org/os/\nrsync://two.example.org/os\n\
                    http://three.example.org/$basearch/os\n";
        let list = parse_mirror_list(text.as_bytes()).unwrap();
        let mirrors: Vec<_> = list.mirrors.iter().map(Url::as_str).collect();
        assert_eq!(mirrors, ["https://one.example.org/10/BaseOS/x86_64/os", "http://two.example.org/os"]);
        assert_eq!(list.repomd, None);
    }

    #[test]
    fn document_without_usable_mirror_is_rejected() {
        for (urls, expected) in [
            ("", "the mirror list contains no HTTP or HTTPS repository mirror"),
            ("<url>http://example.org/other.iso</url>", "the mirror list contains no HTTP or HTTPS repository mirror"),
            (
                "<url>ftp://example.org/x/repodata/repomd.xml</url>",
                "the mirror list contains no HTTP or HTTPS repository mirror",
            ),
            (
                "<url>http://user:x@example.org/x/repodata/repomd.xml</url>",
                "the mirror list contains no HTTP or HTTPS repository mirror",
            ),
            (
                "<url>http://example.org/x?y/repodata/repomd.xml</url>",
                "the mirror list contains no HTTP or HTTPS repository mirror",
            ),
            (
                "<url>http://exam ple.org/x/repodata/repomd.xml</url>",
                "the mirror list contains no HTTP or HTTPS repository mirror",
            ),
            ("<url>&lots;/repodata/repomd.xml</url>", "the mirror list contains no HTTP or HTTPS repository mirror"),
            ("<url><b></url>", "not valid XML"),
            ("<url", "not valid XML"),
        ] {
            let error = mirrors_from_url_elements(urls).unwrap_err();
            assert!(error.starts_with(expected), "{urls}: {error}");
        }
        assert!(matches!(parse_mirror_list(b"<url>\xff"), Err(BadMirrorList::Encoding)));
        for document in
            ["<!DOCTYPE html><p>Log in<br></p>", "", "# a list\n", "Bad arch - not in list", "ftp://example.org/x"]
        {
            assert!(parse_mirror_list(document.as_bytes()).is_err(), "{document}");
        }
    }

    #[test]
    fn metalink_yields_current_and_older_repomd_versions() {
        let sha = |digit: char| digit.to_string().repeat(64);
        let document = format!(
            r#"<metalink xmlns:mm0="http://example.org/"><files>
            <file name="other.iso"><size>9</size><verification><hash type="sha256">{0}</hash></verification></file>
            <file name="repomd.xml"><mm0:timestamp>1730000000</mm0:timestamp><size> 7425 </size>
             <verification><hash type="sha256">{1}</hash><hash type="md5">short</hash><hash type="crc">00</hash></verification>
             <mm0:alternates>
              <mm0:alternate><mm0:timestamp>1720000000</mm0:timestamp><size>7000</size>
               <verification><hash type="sha-256">{2}</hash></verification></mm0:alternate>
              <mm0:alternate><size>1</size></mm0:alternate>
             </mm0:alternates>
             <resources><url>http://example.org/repodata/repomd.xml</url></resources></file></files></metalink>"#,
            sha('0'),
            sha('A'),
            sha('b')
        );
        let version = |timestamp, size, digit| RepomdVersion {
            timestamp: Some(timestamp),
            size: Some(size),
            hashes: vec![("sha256".into(), sha(digit))],
        };
        let expected = RepomdVersions {
            current: version(1_730_000_000, 7425, 'a'),
            older: vec![version(1_720_000_000, 7000, 'b')],
        };
        assert_eq!(parse_repomd_versions(&document).as_ref(), Some(&expected));
        let digest = |digit| Digest::from_hex(Algorithm::Sha256, &sha(digit)).unwrap();
        let versions: Vec<_> = expected.digests_and_sizes().collect();
        assert_eq!(versions, [(digest('a'), Some(7425)), (digest('b'), Some(7000))]);
        assert_eq!(parse_repomd_versions(FEDORA_METALINK), None, "the sample's digest is invalid");
        assert_eq!(parse_repomd_versions("<html>"), None);
        assert_eq!(parse_repomd_versions("<metalink><file name='repomd.xml'><hash type='sha256'>"), None);
        let split = format!("<file name='repomd.xml'><hash type='sha256'>{}&amp;{}</hash></file>", sha('a'), sha('b'));
        assert_eq!(parse_repomd_versions(&split), None);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_document_never_panics(cut in 0..FEDORA_METALINK.len(), noise in "\\PC{0,8}") {
            let at = (cut..).find(|at| FEDORA_METALINK.is_char_boundary(*at)).unwrap();
            let _ = parse_mirror_list(format!("{}{noise}{}", &FEDORA_METALINK[..at], &FEDORA_METALINK[at..]).as_bytes());
            let _ = parse_mirror_list(&FEDORA_METALINK.as_bytes()[..at]);
        }
    }
}

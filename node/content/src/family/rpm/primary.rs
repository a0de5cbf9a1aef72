//! Parses `primary.xml`, the package index of RPM repositories. The format has no specification, so this follows
//! librepo and createrepo_c.

use std::io::{self, BufRead, Read};

use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};

use crate::family::package::{
    Package, UnparsedRelations, check_value_length, invalid_data_error, normalise_package_path, parse_digest_algorithm,
};
use crate::family::xml;
use crate::family::xml::resolve_entity;
use crate::{Algorithm, Digest};

/// Maximum nesting depth of XML elements.
const XML_DEPTH_MAX: usize = 32;

/// Maximum size of one XML tag or text node, in bytes. Package descriptions can be long.
const XML_EVENT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size in bytes of each of a package's provides, requires and recommends lists. Further entries are dropped.
/// The lists of kernel packages reach several hundred kilobytes.
const RELATION_LIST_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The fields of a package that have been parsed so far.
#[derive(Default)]
struct PartialPackage {
    name: String,
    arch: String,
    version: String,
    digest: Option<Digest>,
    size: Option<u64>,
    path: Option<String>,
    /// Whether `xml:base` places the package outside the repository.
    is_external: bool,
    relations: UnparsedRelations,
    section: RelationSection,
}

/// The XML element, such as `provides` or `requires`, whose entries the parser is currently reading.
#[derive(Clone, Copy, Default)]
enum RelationSection {
    Provides,
    Requires,
    Recommends,
    /// A relationship list that the parser ignores, such as conflicts.
    #[default]
    Other,
}

/// The XML element whose text the parser is currently reading.
#[derive(Clone, Copy, PartialEq)]
enum TextElement {
    Name,
    Arch,
    Checksum(Option<Algorithm>),
    File,
}

pub(super) fn read_packages(
    input: impl BufRead,
    on_package: &mut dyn FnMut(Package) -> io::Result<()>,
) -> io::Result<()> {
    let mut reader = Reader::from_reader(XmlEventSizeLimiter { input, remaining: XML_EVENT_BYTES_MAX });
    let mut buffer = Vec::new();
    let mut depth = 0;
    let mut package: Option<PartialPackage> = None;
    let mut text_element = None;
    let mut value = String::new();
    let mut is_primary = false;
    loop {
        buffer.clear();
        reader.get_mut().remaining = XML_EVENT_BYTES_MAX;
        let offset = reader.buffer_position();
        let event =
            reader.read_event_into(&mut buffer).map_err(|e| invalid_data_error(format!("at byte {offset}: {e}")))?;
        let is_empty = matches!(event, Event::Empty(_));
        match event {
            Event::Start(element) | Event::Empty(element) => {
                depth += usize::from(!is_empty);
                if depth > XML_DEPTH_MAX {
                    return Err(invalid_data_error(format!(
                        "the elements at byte {offset} of primary.xml exceed the limit of {XML_DEPTH_MAX} levels"
                    )));
                }
                text_element = None;
                match (element.local_name().as_ref(), &mut package) {
                    ("metadata", None) => is_primary = true,
                    ("package", None) if is_primary && !is_empty => package = Some(PartialPackage::default()),
                    (name, Some(package)) => {
                        let started = package.start_element(name, &element)?;
                        text_element = if is_empty { None } else { started };
                        value.clear();
                    }
                    _ => {}
                }
            }
            Event::Text(part) if text_element.is_some() => {
                value.push_str(&part);
                check_value_length(&value)?;
            }
            Event::GeneralRef(name) if text_element.is_some() => {
                value.push_str(
                    &resolve_entity(&name).map_err(|e| invalid_data_error(format!("at byte {offset}: {e}")))?,
                );
                check_value_length(&value)?;
            }
            Event::CData(part) if text_element.is_some() => {
                value.push_str(&part);
                check_value_length(&value)?;
            }
            Event::End(element) => {
                depth = depth.checked_sub(1).ok_or_else(|| {
                    invalid_data_error(format!("the closing tag at byte {offset} of primary.xml has no opening tag"))
                })?;
                if let (Some(package), Some(text_element)) = (&mut package, text_element.take()) {
                    package.end_element(text_element, value.trim());
                }
                if element.local_name().as_ref() == "package"
                    && let Some(finished) = package.take()
                    && let Some(finished) =
                        finished.finish().map_err(|e| invalid_data_error(format!("at byte {offset}: {e}")))?
                {
                    on_package(finished)?;
                }
            }
            Event::Eof if depth > 0 => {
                return Err(invalid_data_error("primary.xml ends before all its elements are closed"));
            }
            Event::Eof if !is_primary => return Err(invalid_data_error("primary.xml has no <metadata> element")),
            Event::Eof => return Ok(()),
            _ => {}
        }
    }
}

/// A reader that fails before a single XML tag or text node can use too much memory.
struct XmlEventSizeLimiter<R> {
    input: R,
    remaining: usize,
}

impl<R: BufRead> Read for XmlEventSizeLimiter<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

impl<R: BufRead> BufRead for XmlEventSizeLimiter<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.remaining == 0 {
            return Err(invalid_data_error(format!(
                "an XML tag or text in primary.xml does not end within the limit of {XML_EVENT_BYTES_MAX} bytes"
            )));
        }
        self.input.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.remaining = self.remaining.saturating_sub(amount);
        self.input.consume(amount);
    }
}

impl PartialPackage {
    /// Handles a start tag inside a package. Returns the field that the element's text belongs to, if any.
    fn start_element(&mut self, name: &str, element: &BytesStart<'_>) -> io::Result<Option<TextElement>> {
        let attribute = |name: &str| -> io::Result<Option<String>> {
            let value = xml::attribute_value(element, name)?;
            value.as_deref().map_or(Ok(()), |value| check_value_length(value).map(|_| ()))?;
            Ok(value)
        };
        match name {
            "name" => return Ok(Some(TextElement::Name)),
            "arch" => return Ok(Some(TextElement::Arch)),
            "checksum" => {
                return Ok(Some(TextElement::Checksum(
                    attribute("type")?.and_then(|kind| parse_digest_algorithm(&kind)),
                )));
            }
            "version" => {
                let part = |name| Ok::<_, io::Error>(attribute(name)?.unwrap_or_default());
                self.version = format_epoch_version_release(&part("epoch")?, &part("ver")?, &part("rel")?);
            }
            "size" => self.size = attribute("package")?.and_then(|size| size.parse().ok()),
            "location" => {
                self.is_external = attribute("xml:base")?.is_some_and(|base| !base.is_empty());
                self.path = attribute("href")?;
            }
            "provides" => self.section = RelationSection::Provides,
            "requires" => self.section = RelationSection::Requires,
            "recommends" => self.section = RelationSection::Recommends,
            "conflicts" | "obsoletes" | "suggests" | "supplements" | "enhances" => {
                self.section = RelationSection::Other
            }
            "entry" => {
                let mut line = attribute("name")?.unwrap_or_default();
                if let Some(operator) = attribute("flags")?.and_then(|flags| comparison_operator(&flags)) {
                    let part = |name| Ok::<_, io::Error>(attribute(name)?.unwrap_or_default());
                    line = format!(
                        "{line} {operator} {}",
                        format_epoch_version_release(&part("epoch")?, &part("ver")?, &part("rel")?)
                    );
                }
                self.add_relation(self.section, &line);
            }
            // `primary.xml` includes the files that packages commonly depend on. All other files are listed in
            // `filelists.xml`.
            "file" => return Ok(Some(TextElement::File)),
            _ => {}
        }
        Ok(None)
    }

    fn end_element(&mut self, text_element: TextElement, value: &str) {
        // Keep the first `name` and `arch`, which describe the package itself. Elements inside the later `format`
        // element can have the same tag names.
        let set = |field: &mut String| {
            if field.is_empty() {
                value.clone_into(field);
            }
        };
        match text_element {
            TextElement::Name => set(&mut self.name),
            TextElement::Arch => set(&mut self.arch),
            TextElement::Checksum(Some(algorithm)) if self.digest.is_none() => {
                self.digest = Digest::from_hex(algorithm, value);
            }
            TextElement::Checksum(_) => {}
            TextElement::File => self.add_relation(RelationSection::Provides, value),
        }
    }

    fn add_relation(&mut self, section: RelationSection, line: &str) {
        let text = match section {
            RelationSection::Provides => &mut self.relations.provides,
            RelationSection::Requires => &mut self.relations.needs,
            RelationSection::Recommends => &mut self.relations.recommends,
            RelationSection::Other => return,
        };
        if !line.contains('\n') && text.len() + line.len() < RELATION_LIST_BYTES_MAX {
            let separator = if text.is_empty() { "" } else { "\n" };
            text.push_str(separator);
            text.push_str(line);
        }
    }

    /// Returns the finished package, or `None` if it is outside the repository or lacks a supported digest, a size or a
    /// valid path.
    fn finish(self) -> io::Result<Option<Package>> {
        if self.is_external {
            return Ok(None);
        }
        let (Some(path), Some(digest)) = (self.path, self.digest) else { return Ok(None) };
        // Old repositories omit the package size. Such packages are skipped.
        let Some(size) = self.size else { return Ok(None) };
        // Skip a package with an invalid path instead of rejecting the whole package index.
        let Ok(path) = normalise_package_path(&path) else { return Ok(None) };
        Ok(Some(Package {
            path,
            name: self.name,
            version: self.version,
            arch: self.arch,
            size,
            digest: Some(digest),
            relations: self.relations,
        }))
    }
}

/// Formats `EPOCH:VERSION-RELEASE`, omitting an empty or zero epoch and an empty release.
fn format_epoch_version_release(epoch: &str, version: &str, release: &str) -> String {
    let epoch = if epoch.is_empty() || epoch == "0" { String::new() } else { format!("{epoch}:") };
    let release = if release.is_empty() { String::new() } else { format!("-{release}") };
    format!("{epoch}{version}{release}")
}

fn comparison_operator(flags: &str) -> Option<&'static str> {
    Some(match flags {
        "EQ" => "=",
        "LT" => "<",
        "LE" => "<=",
        "GT" => ">",
        "GE" => ">=",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_packages(text: &str) -> io::Result<Vec<Package>> {
        let mut packages = Vec::new();
        read_packages(text.as_bytes(), &mut |package| {
            packages.push(package);
            Ok(())
        })?;
        Ok(packages)
    }

    fn primary_xml_with_package(content: &str) -> String {
        format!(
            r#"<?xml version="1.0" encoding="UTF-8"?>
<metadata xmlns="http://linux.duke.edu/metadata/common" xmlns:rpm="http://linux.duke.edu/metadata/rpm" packages="1">
<package type="rpm">{content}</package></metadata>"#
        )
    }

    const SAMPLE_SHA256_HEX: &str = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";

    #[test]
    fn package_fields_and_relations_are_parsed() {
        let text = primary_xml_with_package(&format!(
            r#"<name>a&amp;b</name><arch>x86_64</arch><version epoch="2" ver="1.0~rc1^git" rel="3.fc41"/>
            <checksum type="sha256" pkgid="YES">{SAMPLE_SHA256_HEX}</checksum><summary>A &lt;b> <![CDATA[c]]></summary>
            <size package="1234" installed="5" archive="6"/><!-- x --><location href="Packages/a/a%20b.rpm"/>
            <format><rpm:license>X</rpm:license><rpm:provides><rpm:entry name="a" flags="EQ" epoch="0" ver="1"/><rpm:entry name="lib(x)(64bit)"/></rpm:provides>
            <rpm:requires><rpm:entry name="b" flags="GE" epoch="2" ver="1" rel="3" pre="1"/><rpm:entry name="(c if d)"/></rpm:requires>
            <rpm:conflicts><rpm:entry name="x"/></rpm:conflicts><rpm:recommends><rpm:entry name="e"/></rpm:recommends>
            <rpm:header-range start="4504" end="8"/><file>/usr/bin/a&amp;b</file></format>"#
        ));
        let packages = parse_packages(&text).unwrap();
        let [package] = &packages[..] else { panic!("{packages:?}") };
        assert_eq!((&*package.name, &*package.arch, &*package.version), ("a&b", "x86_64", "2:1.0~rc1^git-3.fc41"));
        assert_eq!((&*package.path, package.size), ("Packages/a/a%20b.rpm", 1234));
        assert_eq!(package.digest.as_ref().unwrap().hex(), SAMPLE_SHA256_HEX);
        let UnparsedRelations { provides, needs, recommends } = &package.relations;
        assert_eq!(&**provides, "a = 1\nlib(x)(64bit)\n/usr/bin/a&b");
        assert_eq!((&**needs, &**recommends), ("b >= 2:1-3\n(c if d)", "e"));
    }

    #[test]
    fn external_or_unverifiable_package_is_skipped() {
        let checksum = format!(r#"<checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum>"#);
        for content in [
            format!(r#"{checksum}<size package="1"/><location xml:base="http://example.org/" href="a.rpm"/>"#),
            format!(r#"{checksum}<location href="a.rpm"/>"#),
            r#"<checksum type="sha256">00</checksum><size package="1"/><location href="a.rpm"/>"#.to_owned(),
            r#"<checksum type="crc">00</checksum><size package="1"/><location href="a.rpm"/>"#.to_owned(),
        ] {
            assert_eq!(parse_packages(&primary_xml_with_package(&content)).unwrap(), [], "{content}");
        }
    }

    #[test]
    fn endless_element_fails_after_bounded_read() {
        struct CountingReader<R>(R, usize);
        impl<R: Read> Read for CountingReader<R> {
            fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
                let read = self.0.read(buf)?;
                self.1 += read;
                Ok(read)
            }
        }
        for start in ["<metadata>", "<metadata><package name='", "<metadata><!--", "<metadata><package><name>", "<"] {
            let mut endless = CountingReader(start.as_bytes().chain(io::repeat(b'x')), 0);
            assert!(read_packages(io::BufReader::new(&mut endless), &mut |_| Ok(())).is_err());
            assert!(endless.1 < 2 * XML_EVENT_BYTES_MAX, "{start}: {}", endless.1);
        }
        let name = format!("<name>{}&#233;</name>", "a".repeat(4095));
        assert!(parse_packages(&primary_xml_with_package(&name)).is_err(), "an overlong name is rejected");
    }

    #[test]
    fn malformed_index_is_rejected() {
        let valid = primary_xml_with_package(&format!(
            r#"<checksum type="sha256">{SAMPLE_SHA256_HEX}</checksum><size package="1"/><location href="a.rpm"/>"#
        ));
        assert_eq!(parse_packages(&valid).unwrap().len(), 1);
        assert_eq!(parse_packages(&valid.replace("a.rpm", "..//../pool/a.rpm")).unwrap()[0].path, "../../pool/a.rpm");
        for invalid_path in ["b/../a.rpm", &format!("{}a.rpm", "../".repeat(17))] {
            assert_eq!(parse_packages(&valid.replace("a.rpm", invalid_path)).unwrap(), [], "{invalid_path}");
        }
        for invalid in [
            valid.replace("</metadata>", ""),
            valid.replace("</package>", "</wrong>"),
            valid.replace("href=", "href"),
            "<x>".repeat(100),
            "<html><body>not found</body></html>".into(),
            String::new(),
        ] {
            assert!(parse_packages(&invalid).is_err(), "{invalid:.80}");
        }
    }
}

//! Measures the time and memory needed to parse a Fedora-sized package index into a catalogue, the format in which a
//! node stores a package index.
//!
//!     cargo bench -p imirror --bench catalogue
//!
//! The index is generated. It has 60,000 packages whose descriptions, dependencies and file lists are about as long as
//! Fedora's.

mod measure;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use imirror::family::Family;
use imirror::repository::catalogue::{CatalogueSet, PackageCatalogue};
use imirror::repository::resolve::resolve_dependencies;
use measure::{cpu_seconds, peak_memory_kib, reset_peak_memory};

const PACKAGE_COUNT: usize = 60_000;

fn main() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let gz = dir.path().join("primary.xml.gz");
    let zst = dir.path().join("primary.xml.zst");
    let mut encoder = flate2::write::GzEncoder::new(BufWriter::new(File::create(&gz)?), flate2::Compression::default());
    let expanded = write_primary_xml(&mut encoder)?;
    encoder.finish()?.flush()?;
    let mut encoder = zstd::stream::write::Encoder::new(BufWriter::new(File::create(&zst)?), 3)?;
    write_primary_xml(&mut encoder)?;
    encoder.finish()?.flush()?;
    println!("{PACKAGE_COUNT} packages, {} MB of XML", expanded / 1_000_000);

    for index_file in [&gz, &zst] {
        let catalogue = index_file.with_extension("list");
        let idle = reset_peak_memory()?;
        let start = cpu_seconds();
        PackageCatalogue::write(Family::Rpm, File::open(index_file)?, &catalogue)?;
        let seconds = cpu_seconds() - start;
        let peak = peak_memory_kib()?.saturating_sub(idle);
        let length = |path: &Path| path.metadata().map(|metadata| metadata.len() / 1_000_000);
        let name = index_file.file_name().unwrap_or_default().display();
        println!(
            "{name}: {} MB parsed in {seconds:.2} s of CPU time, peak memory {:.1} MiB above idle; catalogue {} MB",
            length(index_file)?,
            peak as f64 / 1024.0,
            length(&catalogue)?
        );
    }
    let start = cpu_seconds();
    let catalogue = PackageCatalogue::open(&gz.with_extension("list"))?;
    println!("catalogue opened in {:.3} s", cpu_seconds() - start);
    let start = cpu_seconds();
    let resolution =
        resolve_dependencies(&CatalogueSet(vec![&catalogue]), catalogue.metadata_format(), None, &["package-590*"]);
    println!(
        "pattern resolved to {} packages with {} unmet dependencies in {:.2} s",
        resolution.packages.len(),
        resolution.missing.len(),
        cpu_seconds() - start
    );
    Ok(())
}

/// Writes the generated `primary.xml` and returns its length in bytes.
fn write_primary_xml(out: &mut impl Write) -> io::Result<u64> {
    let mut length = 0;
    let mut text = String::new();
    text.push_str(r#"<?xml version="1.0" encoding="UTF-8"?><metadata xmlns="http://linux.duke.edu/metadata/common" xmlns:rpm="http://linux.duke.edu/metadata/rpm" packages="60000">"#);
    for i in 0..PACKAGE_COUNT {
        write_package(&mut text, i);
        out.write_all(text.as_bytes())?;
        length += text.len() as u64;
        text.clear();
    }
    out.write_all(b"</metadata>")?;
    Ok(length)
}

fn write_package(out: &mut String, i: usize) {
    let digest = blake3::hash(&i.to_le_bytes()).to_hex();
    let words =
        ["library", "for", "reading", "&amp;", "writing", "of", "files", "that", "programs", "in", "C++", "use"];
    let description: Vec<&str> = (0..60).map(|word| words[(i + word * word) % words.len()]).collect();
    let entry = |name: String, version: &str| format!("\n      <rpm:entry name=\"{name}\"{version}/>");
    let version_attributes = format!(" flags=\"EQ\" epoch=\"0\" ver=\"{}.{}~rc1\" rel=\"3.fc41\"", i % 20, i % 7);
    let provides: String = (0..8)
        .map(|n| entry(format!("lib{i}.so.{n}(VERS_{n}.0)(64bit)"), ""))
        .chain([
            entry(format!("package-{i}"), &version_attributes),
            entry(format!("package-{i}(x86-64)"), &version_attributes),
        ])
        .collect();
    // Each package depends on a few common packages and on several others.
    let requires: String = (1..12)
        .map(|n| {
            let other = if n < 6 { n * 3 } else { (i * 31 + n * 7_919) % PACKAGE_COUNT };
            entry(format!("lib{other}.so.{}(VERS_{0}.0)(64bit)", n % 8), "")
        })
        .chain([entry("rtld(GNU_HASH)".into(), ""), entry(format!("(package-{} or package-{})", i / 2, i / 3), "")])
        .collect();
    let files: String = (0..3).map(|n| format!("\n    <file>/usr/bin/program-{i}-{n}</file>")).collect();
    out.push_str(&format!(
        r#"
<package type="rpm">
  <name>package-{i}</name>
  <arch>x86_64</arch>
  <version epoch="0" ver="{}.{}~rc1" rel="3.fc41"/>
  <checksum type="sha256" pkgid="YES">{digest}</checksum>
  <summary>A package of number {i}</summary>
  <description>{}</description>
  <packager>Example Project</packager>
  <url>https://example.org/package-{i}</url>
  <time file="1727740800" build="1727740000"/>
  <size package="{}" installed="123456" archive="123999"/>
  <location href="Packages/p/package-{i}-{}.{}~rc1-3.fc41.x86_64.rpm"/>
  <format>
    <rpm:license>GPL-2.0-or-later</rpm:license>
    <rpm:vendor>Example Project</rpm:vendor>
    <rpm:group>Unspecified</rpm:group>
    <rpm:buildhost>builder.example.org</rpm:buildhost>
    <rpm:sourcerpm>package-{i}.src.rpm</rpm:sourcerpm>
    <rpm:header-range start="4504" end="99999"/>
    <rpm:provides>{provides}
    </rpm:provides>
    <rpm:requires>{requires}
    </rpm:requires>{files}
  </format>
</package>"#,
        i % 20,
        i % 7,
        description.join(" "),
        10_000 + i,
        i % 20,
        i % 7,
    ));
}

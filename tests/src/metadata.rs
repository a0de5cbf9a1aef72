//! Builds minimal repository metadata, and publishes it on an [`Origin`]. The packages are arbitrary bytes, whose name,
//! version and architecture come from their file names. [`crate::repositories`] builds real ones.

use std::process::Command;

use crate::node::Node;
use crate::origin::{Origin, Page};
use crate::sha256_hex;

pub const PACKAGES_PATH: &str = "/d/dists/stable/main/binary-amd64/Packages";

pub const RELEASE_PATH: &str = "/d/dists/stable/InRelease";

pub fn pool_path(name: &str) -> String {
    format!("/d/pool/{name}_1_amd64.deb")
}

/// Formats a date in November 2025.
pub fn http_date(day: u8) -> String {
    let name = ["Sat", "Sun", "Mon", "Tue", "Wed", "Thu", "Fri"][usize::from(day - 1) % 7];
    format!("{name}, {day:02} Nov 2025 10:11:12")
}

/// Returns a page that was last modified on `day` November 2025.
pub fn dated_page(day: u8, body: impl Into<Vec<u8>>) -> Page {
    Page::new(body.into()).with_last_modified(&format!("{} GMT", http_date(day)))
}

/// Returns the `N` parts of a package's file name, without its extension. Only the first part can contain a separator.
fn file_name_parts<'p, const N: usize>(path: &'p str, extension: &str, separators: &[char]) -> [&'p str; N] {
    let stem = path.rsplit('/').next().unwrap().strip_suffix(extension).unwrap();
    let mut parts: Vec<_> = stem.rsplitn(N, separators).collect();
    parts.reverse();
    parts.try_into().unwrap()
}

/// Returns the paragraph of a `Packages` file for the package at `path`, with the further lines in `fields`.
pub fn packages_paragraph(path: &str, body: &[u8], fields: &str) -> String {
    let [name, version, arch] = file_name_parts(path, ".deb", &['_']);
    let file = format!("Filename: {path}\nSize: {}\nSHA256: {}", body.len(), sha256_hex(body));
    format!("Package: {name}\nVersion: {version}\nArchitecture: {arch}\n{fields}{file}\n\n")
}

/// Returns the line with which a `Release` file lists the file `name`.
pub fn checksum_line(content: &[u8], name: &str) -> String {
    format!(" {} {} {name}\n", sha256_hex(content), content.len())
}

/// Returns a `Release` file that starts with the lines in `fields`, and lists only the `Packages` file `index`.
pub fn release_file(fields: &str, index: &str) -> String {
    format!("{fields}SHA256:\n{}", checksum_line(index.as_bytes(), "main/binary-amd64/Packages"))
}

/// Publishes a repository of `packages` on `origin`.
pub fn publish_deb_repository(origin: &Origin, day: u8, packages: &[(&str, &[u8])]) {
    publish_deb_files(origin, day, packages.iter().map(|(name, body)| (pool_path(name), *body, String::new())));
}

/// Publishes a repository of `packages`, each of which is a path, its content and further lines for its paragraph.
pub(crate) fn publish_deb_files<'p>(
    origin: &Origin,
    day: u8,
    packages: impl Iterator<Item = (String, &'p [u8], String)>,
) {
    let mut index = String::new();
    for (path, body, fields) in packages {
        index += &packages_paragraph(&path[3..], body, &fields);
        origin.put(&path, dated_page(day, body));
    }
    let release = release_file(&format!("Suite: stable\nDate: {} UTC\n", http_date(day)), &index);
    origin.put(PACKAGES_PATH, dated_page(day, index));
    origin.put(RELEASE_PATH, dated_page(day, release));
}

/// Requests the metadata as `apt-get update` does.
pub fn fetch_metadata(node: &Node, origin: &Origin) {
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        let response = node.get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"]);
        assert_eq!(response.status, 200, "{path}");
    }
}

/// Returns a gzip-compressed tar archive of `files`, each of which is a path and its text.
pub fn tar_archive(files: &[(impl AsRef<str>, impl AsRef<[u8]>)]) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.current_dir(&directory).args(["--mtime=@0", "-czf", "-"]);
    for (name, text) in files {
        let path = directory.path().join(name.as_ref());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        tar.arg(name.as_ref());
    }
    tar.output().unwrap().stdout
}

/// Returns a pacman database that lists `packages`, each of which is a path and its content.
pub fn pacman_database(packages: &[(impl AsRef<str>, impl AsRef<[u8]>)]) -> Vec<u8> {
    let description = |path: &str, body: &[u8]| {
        let [name, version, release, arch] = file_name_parts(path, ".pkg.tar.zst", &['-']);
        let file = format!("%FILENAME%\n{path}\n\n%CSIZE%\n{}\n\n%SHA256SUM%\n{}", body.len(), sha256_hex(body));
        let text = format!("%NAME%\n{name}\n\n%VERSION%\n{version}-{release}\n\n%ARCH%\n{arch}\n\n{file}\n\n");
        (format!("{name}-{version}-{release}/desc"), text)
    };
    tar_archive(&Vec::from_iter(packages.iter().map(|(path, body)| description(path.as_ref(), body.as_ref()))))
}

/// Publishes `/core/core.db`, which lists only `/core/a-1-1-any.pkg.tar.zst` with the content `package`.
pub fn publish_arch_repository(origin: &Origin, day: u8, package: &[u8]) {
    let name = "a-1-1-any.pkg.tar.zst";
    origin.put("/core/core.db", dated_page(day, pacman_database(&[(name, package)])));
    origin.put(&format!("/core/{name}"), dated_page(day, package));
}

/// Returns a `primary.xml` that lists `packages`, each of which is a path and its content.
pub fn primary_xml(packages: &[(impl AsRef<str>, impl AsRef<[u8]>)]) -> String {
    let element = |path: &str, body: &[u8]| {
        let [name, version, release, arch] = file_name_parts(path, ".rpm", &['-', '.']);
        let digest = sha256_hex(body);
        let size = body.len();
        format!(
            "<package type='rpm'><name>{name}</name><arch>{arch}</arch><version epoch='0' ver='{version}' rel='{release}'/>\
             <checksum type='sha256' pkgid='YES'>{digest}</checksum><size package='{size}'/><location href='{path}'/></package>"
        )
    };
    let elements: String = packages.iter().map(|(path, body)| element(path.as_ref(), body.as_ref())).collect();
    format!(
        "<metadata xmlns='http://linux.duke.edu/metadata/common' packages='{}'>{elements}</metadata>",
        packages.len()
    )
}

/// Returns a `repomd.xml` that lists only the package index `index`, at `location`.
pub fn repomd_xml(revision: Option<u8>, location: &str, index: &[u8]) -> String {
    let revision = revision.map(|number| format!("<revision>{number}</revision>")).unwrap_or_default();
    let digest = sha256_hex(index);
    let size = index.len();
    format!(
        "<repomd>{revision}<data type=\"primary\"><checksum type=\"sha256\">{digest}</checksum>\
         <location href=\"{location}\"/><size>{size}</size></data></repomd>"
    )
}

/// Returns a metalink that lists `mirrors` and the checksums of the given `versions` of `repomd.xml`. The first version
/// is the current one.
pub fn metalink_page(versions: &[&[u8]], mirrors: &[String]) -> Page {
    let version = |repomd: &&[u8]| {
        let digest = sha256_hex(repomd);
        format!("<size>{}</size><verification><hash type=\"sha256\">{digest}</hash></verification>\n", repomd.len())
    };
    let older: String =
        versions[1..].iter().map(|it| format!("<mm0:alternate>{}</mm0:alternate>", version(it))).collect();
    let url =
        |mirror: &String| format!("<url protocol=\"http\" preference=\"90\">{mirror}/repodata/repomd.xml</url>\n");
    let urls: String = mirrors.iter().map(url).collect();
    let text = format!(
        "<?xml version=\"1.0\"?>\n<metalink version=\"3.0\" xmlns:mm0=\"http://example.org/\"><files><file name=\"repomd.xml\">\n\
         {}<mm0:alternates>{older}</mm0:alternates><resources>{urls}</resources></file></files></metalink>",
        version(&versions[0])
    );
    Page::new(text.into_bytes())
}

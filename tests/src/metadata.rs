//! Publishes minimal repository metadata on an [`Origin`], for tests that send the requests themselves. The packages are
//! arbitrary bytes. [`crate::repositories`] builds real ones.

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

/// Publishes a repository of `packages` on `origin`.
pub fn publish_deb_repository(origin: &Origin, day: u8, packages: &[(&str, &[u8])]) {
    let stanza = |(name, body): &(&str, &[u8])| {
        let path = &pool_path(name)[3..];
        let size = body.len();
        let sha = sha256_hex(body);
        format!("Package: {name}\nVersion: 1\nArchitecture: amd64\nFilename: {path}\nSize: {size}\nSHA256: {sha}\n\n")
    };
    let index: String = packages.iter().map(stanza).collect();
    let release = format!(
        "Suite: stable\nDate: {} UTC\nSHA256:\n {} {} main/binary-amd64/Packages\n",
        http_date(day),
        sha256_hex(index.as_bytes()),
        index.len()
    );
    let page = |body: Vec<u8>| Page::new(body).with_last_modified(&format!("{} GMT", http_date(day)));
    origin.put(PACKAGES_PATH, page(index.into_bytes()));
    origin.put(RELEASE_PATH, page(release.into_bytes()));
    for (name, body) in packages {
        origin.put(&pool_path(name), page(body.to_vec()));
    }
}

/// Requests the metadata as `apt-get update` does.
pub fn fetch_metadata(node: &Node, origin: &Origin) {
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        let response = node.get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"]);
        assert_eq!(response.status, 200, "{path}");
    }
}

/// Publishes `/core/core.db`, which lists only `/core/a-1-1-any.pkg.tar.zst` with the content `package`.
pub fn publish_arch_repository(origin: &Origin, day: u8, package: &[u8]) {
    let name = "a-1-1-any.pkg.tar.zst";
    let directory = tempfile::tempdir().unwrap();
    let size = package.len();
    let digest = sha256_hex(package);
    let description =
        format!("%FILENAME%\n{name}\n\n%NAME%\na\n\n%VERSION%\n1-1\n\n%CSIZE%\n{size}\n\n%SHA256SUM%\n{digest}\n");
    std::fs::create_dir(directory.path().join("a-1-1")).unwrap();
    std::fs::write(directory.path().join("a-1-1/desc"), description).unwrap();
    let mut tar = Command::new("tar");
    let database = tar.current_dir(&directory).args(["--mtime=@0", "-czf", "-", "a-1-1/desc"]).output().unwrap().stdout;
    let modified = format!("{} GMT", http_date(day));
    origin.put("/core/core.db", Page::new(database).with_last_modified(&modified));
    origin.put(&format!("/core/{name}"), Page::new(package.to_vec()).with_last_modified(&modified));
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

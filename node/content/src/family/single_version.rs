//! Tells the files of one version from lists of versions, which a deployment reads, extends and uploads again. A wrong
//! "yes" can erase versions, so every doubt means "no". Unlike a release, such a file may be replaced as a whole.

use super::release_assets::{ARCHIVE_EXTENSIONS, release_tag};
use super::url_path::UrlPath;
use super::{has_maven_layout, is_released};
use crate::Url;

const JAVA_EXTENSIONS: [&str; 5] = [".jar", ".war", ".aar", ".pom", ".module"];

/// Returns whether `url` is a file of one release, pre-release or snapshot.
pub fn belongs_to_one_version(url: &Url) -> bool {
    let url_path = UrlPath::from_url(url);
    let tag = release_tag(&url_path);
    // Neither the extension nor a number suffices alone: `content.jar` and `specs.4.8.gz` are lists.
    let has_extension = ARCHIVE_EXTENSIONS.iter().chain(&JAVA_EXTENSIONS).any(|it| url_path.name.ends_with(it));
    let is_artifact = has_extension && (tag.is_some() || has_dotted_number(&url_path.name));
    is_artifact
        || tag.is_some_and(has_dotted_number)
        || has_ivy_layout(&url_path)
        || has_maven_layout(url)
        || is_released(url)
}

/// Recognises Ivy's descriptors, and the jars in `REVISION/TYPEs/`. Ivy finds versions in directory listings.
fn has_ivy_layout(url_path: &UrlPath<'_>) -> bool {
    let name = &*url_path.name;
    let is_descriptor = name == "ivy.xml" || (name.starts_with("ivy-") && name.ends_with(".xml"));
    let is_jar = name.ends_with(".jar") && matches!(&*url_path.parent, "jars" | "bundles" | "srcs" | "docs");
    is_descriptor || is_jar
}

fn has_dotted_number(text: &str) -> bool {
    text.as_bytes().windows(3).any(|bytes| matches!(bytes, [b'0'..=b'9', b'.', b'0'..=b'9']))
}

//! Python packages. Wheels are recognised by their file names. Source archives are recognised only in PyPI's directory
//! layout.

use imirror_common::layout::digest_in_pypi_path;

use super::classify::{PathClassification, stem_before_suffix};
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};
use crate::Url;

#[derive(Debug)]
pub(super) struct PythonRules;

/// The file extensions of Python distribution files.
const DISTRIBUTION_FILE_EXTENSIONS: [&str; 6] = [".whl", ".tar.gz", ".zip", ".tar.bz2", ".egg", ".tgz"];

/// The suffix of the file next to a wheel from which installers read its dependencies.
const WHEEL_METADATA_SUFFIX: &str = ".metadata";

impl FamilyRules for PythonRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let name = &*url_path.name;
        let (file, is_metadata) =
            stem_before_suffix(name, WHEEL_METADATA_SUFFIX).map_or((name, false), |file| (file, true));
        let is_distribution_file =
            DISTRIBUTION_FILE_EXTENSIONS.iter().any(|suffix| stem_before_suffix(file, suffix).is_some());
        if !is_distribution_file || url_path.has_query() {
            return None;
        }
        match (digest_in_pypi_path(&url_path.dirs().collect::<Vec<_>>()), is_metadata) {
            (Some(digest), false) => Some((ContentClass::Package, Some(digest))),
            (Some(_), true) => Some((ContentClass::ImmutableMetadata, None)),
            (None, _) if !is_wheel(file) => None,
            (None, false) => Some((ContentClass::Package, None)),
            (None, true) => Some((ContentClass::MutableMetadata, None)),
        }
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, file: &str) -> Option<bool> {
        is_wheel(file).then_some(true)
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".whl"], &[b"PK"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}

/// Returns whether `url` is the page of one project in a Python index.
pub fn is_python_project_page(url: &Url) -> bool {
    let mut segments = url.path().trim_end_matches('/').rsplit('/');
    let has_extension = segments.next().is_some_and(|name| name.contains('.'));
    let is_page = url.path().ends_with('/') || !has_extension;
    is_page && matches!(segments.next(), Some("simple" | "+simple"))
}

/// Returns the name of the Python project that an index page, a wheel or a source archive belongs to. `path` must be
/// percent-decoded.
pub(super) fn project_name(path: &str) -> Option<&str> {
    let mut segments = path.strip_suffix(WHEEL_METADATA_SUFFIX).unwrap_or(path).rsplit('/');
    let last_segments: [&str; 5] = std::array::from_fn(|_| segments.next().unwrap_or_default());
    match last_segments {
        ["", project, "simple", ..] => Some(project),
        [file, ..] if is_wheel(file) => file.split('-').next(),
        [file, _, _, _, "packages"] => {
            let stem = DISTRIBUTION_FILE_EXTENSIONS.iter().find_map(|suffix| stem_before_suffix(file, suffix))?;
            Some(stem.rsplit_once('-')?.0)
        }
        _ => None,
    }
}

/// Recognises `NAME-VERSION-PYTHON-ABI-PLATFORM.whl`, with an optional build number after the version (PEP 427).
fn is_wheel(file: &str) -> bool {
    let parts: Vec<&str> = stem_before_suffix(file, ".whl").map(|stem| stem.split('-').collect()).unwrap_or_default();
    matches!(parts.len(), 5 | 6) && parts[1].starts_with(|c: char| c.is_ascii_digit()) && !parts.contains(&"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::family::{Family, classify_url};

    #[test]
    fn wheels_and_digest_addressed_files_are_recognised() {
        let rest = "cda7".repeat(15);
        let classified = |path: &str| {
            let url = Url::parse(&format!("https://example.org/{}", path.replace("REST", &rest))).unwrap();
            let classified = classify_url(&url);
            let digest = classified.digest.map(|digest| digest.to_string());
            (classified.class, classified.family == Some(Family::Python), digest)
        };
        let digest = Some(format!("blake2b-256:45c6{rest}"));
        let digest_dir = "packages/45/c6/REST";
        for file in ["a-1.0-py3-none-any.whl", "a-1.0.tar.gz", "a-1.0.zip"] {
            assert_eq!(
                classified(&format!("{digest_dir}/{file}")),
                (ContentClass::Package, true, digest.clone()),
                "{file}"
            );
        }
        let metadata = "a-1.0-py3-none-any.whl.metadata";
        assert_eq!(classified(&format!("{digest_dir}/{metadata}")), (ContentClass::ImmutableMetadata, true, None));
        assert_eq!(classified(&format!("whl/{metadata}")), (ContentClass::MutableMetadata, true, None));
        let wheel = "whl/cpu/torch-2.9.0%2Bcpu-1-cp312-cp312-manylinux_2_28_x86_64.whl";
        assert_eq!(classified(wheel), (ContentClass::Package, true, None));
        for other in [
            "a-1.0.tar.gz",
            "a.whl",
            "a-b-py3-none-any.whl",
            "a-1.0-py3-none-any.whl?x",
            "packages/45c6/REST/a-1.0.tar.gz",
            "packages/45/c6/REST0/a-1.0.tar.gz",
            &format!("{digest_dir}/a-1.0.tar.gz.asc"),
            &format!("{digest_dir}/"),
        ] {
            assert_eq!(classified(other), (ContentClass::Other, false, None), "{other}");
        }
    }
}

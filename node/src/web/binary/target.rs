//! Names the systems for which imirror binaries are built. A *target* is a CPU architecture, with the suffix `_musl` if
//! the binary uses musl instead of glibc. It describes the binary and not the kernel, because a 64-bit kernel can run a
//! 32-bit system. The function `binary_targets` in the setup and install scripts derives the same names on a client.

/// The suffix of a target with musl. It has no hyphen, because earlier versions do not serve files with such names.
const MUSL_SUFFIX: &str = "_musl";

/// Returns the target of the running binary.
pub(super) fn own_target() -> String {
    target_name(std::env::consts::ARCH, cfg!(target_endian = "little"), cfg!(target_env = "musl"))
}

/// Returns the target for an architecture as Rust names it. Targets use the name that `uname -m` prints on a system
/// whose kernel and user space have the same architecture.
fn target_name(rust_architecture: &str, is_little_endian: bool, is_musl: bool) -> String {
    let architecture = match rust_architecture {
        "x86" => "i686",
        "powerpc" => "ppc",
        "powerpc64" if is_little_endian => "ppc64le",
        "powerpc64" => "ppc64",
        other => other,
    };
    format!("{architecture}{}", if is_musl { MUSL_SUFFIX } else { "" })
}

/// Returns the target that a file or URL is named after. Earlier versions named binaries after `uname -m`, which has
/// several spellings for each 32-bit architecture.
pub(super) fn canonical_target(name: &str) -> &str {
    match name {
        "i386" | "i486" | "i586" => "i686",
        "armv5tel" | "armv6l" | "armv7l" | "armv8l" => "arm",
        other => other,
    }
}

/// Returns the targets whose binary can be served under `name`, best first. Earlier versions served a musl binary under
/// the plain name of its architecture.
pub(super) fn targets_served_as(name: &str) -> [String; 2] {
    let target = canonical_target(name);
    [target.to_owned(), format!("{target}{MUSL_SUFFIX}")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_is_served_under_the_name_that_uname_gave_it_in_earlier_versions() {
        for (rust_architecture, is_musl, target, uname) in [
            ("x86_64", false, "x86_64", "x86_64"),
            ("x86_64", true, "x86_64_musl", "x86_64"),
            ("aarch64", false, "aarch64", "aarch64"),
            ("arm", false, "arm", "armv7l"),
            ("arm", true, "arm_musl", "armv6l"),
            ("x86", false, "i686", "i586"),
            ("powerpc64", false, "ppc64le", "ppc64le"),
        ] {
            assert_eq!(target_name(rust_architecture, true, is_musl), target);
            assert!(targets_served_as(uname).contains(&target.into()) && targets_served_as(target)[0] == target);
        }
        assert!(!targets_served_as("aarch64").contains(&"arm".into()));
    }
}

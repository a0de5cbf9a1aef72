//! Names the systems for which imirror binaries are built. A *target* is a CPU architecture, with the suffix `_musl` if
//! the binary uses musl instead of glibc. It describes the binary and not the kernel, because a 64-bit kernel can run a
//! 32-bit system. The function `binary_targets` in the setup and install scripts derives the same names on a client.

/// The suffix of a target with musl. It has no hyphen, because a node serves no file with such a name.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_has_the_name_that_the_setup_script_derives() {
        for (rust_architecture, is_musl, target) in [
            ("x86_64", false, "x86_64"),
            ("arm", true, "arm_musl"),
            ("x86", false, "i686"),
            ("powerpc64", false, "ppc64le"),
        ] {
            assert_eq!(target_name(rust_architecture, true, is_musl), target);
        }
    }
}

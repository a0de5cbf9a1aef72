# shellcheck shell=bash
# The definitions that the release scripts share.

# Matches `NAME <ADDRESS>`, without the characters that are special in a control file or an RPM spec.
# shellcheck disable=SC2034 # The including scripts use it.
MAINTAINER_PATTERN='^[^[:cntrl:]<>%\]+ <[^[:space:]<>%\@]+@[^[:space:]<>%\@]+>$'

fail() { # MESSAGE [EXIT_CODE]
  echo "deploy/${0##*/}: $1" >&2
  exit "${2:-1}"
}

# Allows only the version characters that deb and RPM treat in the same way.
check_version_syntax() { # VERSION
  [[ $1 =~ ^[0-9][0-9A-Za-z.~+]*$ ]] || fail "invalid version \`$1\`; expected a version such as 1.2.3 or 1.2.3~rc1" 2
}

# Prints the newest glibc version from which a binary needs a symbol. Prints nothing if the binary does not use glibc.
required_glibc() { # FILE
  readelf --version-info --wide "$1" | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -V | tail -n 1
}

# Prints the kernel's name for the architecture in a binary's ELF header (`e_machine`).
architecture_of() { # FILE
  case $(od -An -j18 -N2 -tx1 "$1") in
    ' 3e 00') echo x86_64 ;;
    ' b7 00') echo aarch64 ;;
    *) fail "$1 is built for an unsupported architecture" ;;
  esac
}

# Prints the name under which clients request a binary, such as `aarch64` or `x86_64_musl`.
target_of() { # FILE
  local architecture
  architecture=$(architecture_of "$1") || exit
  if [[ -n $(required_glibc "$1") ]]; then echo "$architecture"; else echo "${architecture}_musl"; fi
}

# Writes SHA256SUMS for the release in the current directory.
write_checksums() {
  find . -maxdepth 1 -type f \( -name install -o -name 'imirror*' -o -name '*LICENSE*' \) -printf '%P\n' |
    LC_ALL=C sort | xargs sha256sum >SHA256SUMS
}

# Checks that a directory has an intact release.
check_release() { # DIRECTORY
  (cd "$1" && sha256sum --check --quiet SHA256SUMS >&2) || fail "$1 does not contain an intact release from deploy/release"
}

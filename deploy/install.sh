#!/bin/sh
# Installs or upgrades imirror as a systemd service. Arguments such as `--join TOKEN` are passed to `imirror install`. A
# failed installation leaves nothing behind. Nothing runs until the whole script has been downloaded.

# The base URL of the binaries, and the SHA-256 of the binary for each architecture (as printed by `uname -m`). The node
# or release script that publishes this file fills in both values.
FROM='@FROM@'
PROGRAMS='@PROGRAMS@'

no() {
  echo "imirror: $*" >&2
  exit 1
}

get() { # URL FILE
  if command -v curl >/dev/null; then curl -fsSo "$2" "$1"; else wget -qO "$2" "$1"; fi
}

main() {
  machine=$(uname -m)
  sha256=$(echo "$PROGRAMS" | sed -n "s/ $machine\$//p")
  [ -n "$sha256" ] ||
    no "this machine is $machine, and $FROM has binaries for $(echo "$PROGRAMS" | sed 's/.* //' | tr '\n' ' ')only"
  [ "$(id -u)" = 0 ] || command -v sudo >/dev/null || no "the installation requires root, and sudo is not available. Run this command as root."
  # A node is on the local network, so do not download from it through a proxy.
  case $FROM in */-/program) unset http_proxy all_proxy ALL_PROXY ;; esac
  folder=$(mktemp -d) && cd "$folder" || exit
  trap 'rm -r "$folder"' EXIT
  trap 'exit 1' HUP INT TERM
  get "$FROM/imirror-$machine" imirror || no "cannot fetch $FROM/imirror-$machine"
  echo "$sha256  imirror" | sha256sum -c >/dev/null 2>&1 ||
    no "$FROM/imirror-$machine does not match the checksum in this script. Download the script again."
  chmod u+x imirror
  why=$(./imirror --version 2>&1) || case $why in
    *GLIBC_*) no "the binary needs a newer C library than this system has. Binaries built by deploy/release need only glibc 2.17. Details: $why" ;;
    *) no "the binary cannot run on this machine. If $folder is mounted noexec, set TMPDIR to another directory. Details: $why" ;;
  esac
  set -- ./imirror install --from "$FROM" "$@"
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

{ main "$@"; }

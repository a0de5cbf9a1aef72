#!/bin/sh
# Installs or upgrades imirror as a systemd service. Arguments such as `--join TOKEN` are passed to `imirror install`. A
# failed installation leaves nothing behind. Nothing runs until the whole script has been downloaded.

# The base URL of the binaries, and the SHA-256 of the binary for each architecture (as printed by `uname -m`). The node
# or release script that publishes this file fills in both values.
FROM='@FROM@'
PROGRAMS='@PROGRAMS@'

fail() {
  echo "imirror: $*" >&2
  exit 1
}

get() { # URL FILE
  if command -v curl >/dev/null; then curl -fsSo "$2" "$1"; else wget -qO "$2" "$1"; fi
}

checksum() { # MACHINE
  echo "$PROGRAMS" | sed -n "s/ $1\$//p"
}

matches_checksum() { # MACHINE FILE
  echo "$(checksum "$1")  $2" | sha256sum -c >/dev/null 2>&1
}

main() {
  machine=$(uname -m)
  [ -n "$(checksum "$machine")" ] ||
    fail "this machine is $machine, and $FROM has binaries for $(echo "$PROGRAMS" | sed 's/.* //' | tr '\n' ' ')only"
  [ "$(id -u)" = 0 ] || command -v sudo >/dev/null || fail "the installation requires root, and sudo is not available. Run this command as root."
  # If the binaries come from a node, bypass any proxy, because the node is on the local network.
  case $FROM in */-/program) unset http_proxy all_proxy ALL_PROXY ;; esac
  directory=$(mktemp -d) && cd "$directory" || exit
  trap 'rm -r "$directory"' EXIT
  trap 'exit 1' HUP INT TERM
  get "$FROM/imirror-$machine" imirror || fail "cannot fetch $FROM/imirror-$machine"
  matches_checksum "$machine" imirror ||
    fail "$FROM/imirror-$machine does not match the checksum in this script. Download the script again."
  chmod u+x imirror
  why=$(./imirror --version 2>&1) || case $why in
    *GLIBC_*) fail "the binary needs a newer C library than this system has. Binaries built by deploy/release need only glibc 2.17. Details: $why" ;;
    *) fail "the binary cannot run on this machine. If $directory is mounted noexec, set TMPDIR to another directory. Details: $why" ;;
  esac
  # Also download the binaries for other architectures, which the new node serves to its clients. A failure is not
  # fatal, because the node itself does not need them.
  for other in $(echo "$PROGRAMS" | sed -e 's/.* //' -e "/^$machine\$/d"); do
    get "$FROM/imirror-$other" "imirror-$other" && matches_checksum "$other" "imirror-$other" && continue
    rm -f "imirror-$other"
    echo "imirror: warning: cannot fetch $FROM/imirror-$other, so $other clients will not get a binary from this node" >&2
  done
  set -- ./imirror install --other-binaries . --from "$FROM" "$@"
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

{ main "$@"; }

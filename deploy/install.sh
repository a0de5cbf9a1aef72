#!/bin/sh
# Installs or upgrades imirror as a systemd service. Arguments such as `--join TOKEN` are passed to `imirror install`. A
# failed installation leaves nothing behind. Nothing runs until the whole script has been downloaded.

# The base URL of the binaries, and the SHA-256 of the binary for each build target. The node or release script that
# publishes this file fills in both values.
FROM='@FROM@'
PROGRAMS='@PROGRAMS@'

fail() {
  echo "imirror: $*" >&2
  exit 1
}

get() ( # URL FILE
  # If the binaries come from a node, bypass any proxy, because the node is on the local network.
  case $FROM in */-/program) is_node=yes ;; *) is_node='' ;; esac
  if command -v curl >/dev/null; then
    curl -fsSLo "$2" "$1" ${is_node:+--noproxy '*'}
  else
    # A wget2 with libproxy obeys only the variable, and any other wget only the option.
    [ -z "$is_node" ] || export no_proxy='*'
    wget -qO "$2" "$1" ${is_node:+--proxy=off}
  fi
)

checksum() { # TARGET
  echo "$PROGRAMS" | sed -n "s/ $1\$//p"
}

matches_checksum() { # TARGET FILE
  echo "$(checksum "$1")  $2" | sha256sum -c >/dev/null 2>&1
}

# Downloads a binary, compressed if the server has it in that form. Nodes of earlier versions do not.
get_binary() { # TARGET FILE
  { get "$FROM/imirror-$1.gz" "$2.gz" && gzip -dc <"$2.gz" >"$2"; } 2>/dev/null || get "$FROM/imirror-$1" "$2" || return
  rm -f "$2.gz"
}

# Prints the targets whose binary can run on this system, best first. `uname -m` names only the kernel, and a 64-bit kernel
# can run a 32-bit system. A static musl binary needs only the right kernel.
binary_targets() {
  kernel=$(uname -m)
  case $kernel in i?86) kernel=i686 ;; arm*) kernel=arm ;; esac
  case $kernel:$(getconf LONG_BIT 2>/dev/null) in
    x86_64:32) user_space=i686 ;;
    aarch64:32) user_space=arm ;;
    *) user_space=$kernel ;;
  esac
  if grep -qs musl /usr/bin/ldd; then
    echo "${user_space}_musl ${kernel}_musl $user_space"
  else
    echo "$user_space ${user_space}_musl ${kernel}_musl"
  fi
}

# Prints the path of a new temporary directory in which programs can run. Hardened machines mount /tmp with noexec.
make_directory() {
  # Under sudo, the variables can name a user's directories, from which root must run nothing.
  if [ "$(id -u)" = 0 ]; then set -- /usr/lib; else set -- "${XDG_RUNTIME_DIR:-}" "${HOME:-}"; fi
  for parent in "${TMPDIR:-/tmp}" /var/tmp "$@"; do
    directory=$(mktemp -d "$parent/imirror.XXXXXX") || continue
    if echo '#!/bin/sh' >"$directory/test" && chmod u+x "$directory/test" && "$directory/test"; then
      echo "$directory"
      return
    fi
    rm -r "$directory"
  done
  return 1
} 2>/dev/null

main() {
  targets=$(binary_targets)
  for machine in $targets; do [ -z "$(checksum "$machine")" ] || break; done
  [ -n "$(checksum "$machine")" ] ||
    fail "this machine is ${targets%% *}, and $FROM has binaries for $(echo "$PROGRAMS" | sed 's/.* //' | tr '\n' ' ')only"
  [ "$(id -u)" = 0 ] || command -v sudo >/dev/null || fail "the installation requires root, and sudo is not available. Run this command as root."
  directory=$(make_directory) ||
    fail "no temporary directory lets programs run. Run \`export TMPDIR=DIRECTORY\` with one that is not mounted noexec, and try again."
  cd "$directory" || exit
  trap 'rm -r "$directory"' EXIT
  trap 'exit 1' HUP INT TERM
  get_binary "$machine" imirror || fail "cannot fetch $FROM/imirror-$machine"
  matches_checksum "$machine" imirror ||
    fail "$FROM/imirror-$machine does not match the checksum in this script. Download the script again."
  chmod u+x imirror
  why=$(./imirror --version 2>&1) || case $why in
    *GLIBC_*) fail "the binary needs a newer C library than this system has. Binaries built by deploy/release need only glibc 2.17. Details: $why" ;;
    *) fail "the binary cannot run on this machine. Details: $why" ;;
  esac
  # Also download the binaries for other architectures, which the new node serves to its clients. A failure is not
  # fatal, because the node itself does not need them.
  for other in $(echo "$PROGRAMS" | sed -e 's/.* //' -e "/^$machine\$/d"); do
    get_binary "$other" "imirror-$other" && matches_checksum "$other" "imirror-$other" && continue
    rm -f "imirror-$other" "imirror-$other.gz"
    echo "imirror: warning: cannot fetch $FROM/imirror-$other, so $other clients will not get a binary from this node" >&2
  done
  set -- ./imirror install --other-binaries . --from "$FROM" "$@"
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

{ main "$@"; }


# === The imirror binary, which encrypts the link to a node, updates the node list automatically and runs the local
# proxy. Without the binary, the package manager hooks cache only HTTP repositories.
#
# A node inserts IMIRROR_BINARIES after the first line of this script. That variable has one `SHA256 TARGET` line for
# each binary that the node serves, so verifying the script verifies the binary too.

# The binary is not under `lib`, because SELinux denies network access to a service whose binary is labelled as a
# library. The hooks use the link $BINARY.
BINARY_FILE=/usr/local/libexec/imirror/imirror
BINARY=$HERE/imirror

# Under this name, the binary acts as `imirror client exec`.
EXEC_LINK=/usr/local/bin/imirror-exec

# The download of the binary is cut off at this size, so that a server that poses as a node cannot fill the disk.
MAX_BINARY_BYTES=536870912

# Finds an imirror binary that runs on this machine. The candidates are the binary of the imirror-client package, the
# file given with --binary, a download from a node, and the binary that is already installed.
# Reads $package, $given_binary and $may_download. Sets $binary to its path. If there is none, sets $no_binary to the
# reason. A second call does nothing.
provide_binary() {
  [ -z "$binary$no_binary" ] || return 0
  is_update_expected=''
  if [ -n "$package" ]; then
    try_binary "$root$PACKAGE_BINARY"
    return 0
  fi
  if [ -n "$given_binary" ]; then
    copy_binary
  elif [ -n "$undo" ] || [ "$action" = status ]; then
    [ ! -e "$root$BINARY" ] || try_binary "$root$BINARY"
    [ -z "$undo" ] || can_run_tools || download_binary "${IMIRROR_SOURCE:-}"
  else
    download_binary "$sources"
  fi
  if [ -z "$binary" ] && [ -e "$root$BINARY" ]; then
    no_new_binary=$no_binary
    try_binary "$root$BINARY"
    [ -z "$binary" ] || [ -z "$is_update_expected" ] ||
      queue_warning "the installed imirror binary was kept: $no_new_binary"
    [ -n "$binary" ] || no_binary=${no_new_binary:-$no_binary}
  fi
  [ -n "$binary" ] || no_binary=${no_binary:-$BINARY is not installed}
}

# Uses the file given with --binary, unless the installed binary is identical.
# Reads $given_binary. Sets $binary or $no_binary.
copy_binary() {
  is_update_expected=yes
  if [ -x "$root$BINARY" ] && [ "$(sha256 "$given_binary")" = "$(sha256 "$root$BINARY")" ]; then
    try_binary "$root$BINARY"
  elif create_download; then
    if cat "$given_binary" 2>/dev/null >"$download"; then
      try_binary "$download"
    else
      no_binary="cannot copy $given_binary to ${download%/*}; check the free disk space"
    fi
  fi
}

# Downloads the imirror binary from the first node that has it, unless the installed binary is identical.
# Reads $may_download. Sets $binary or $no_binary.
download_binary() { # "NODE…"
  targets=$(binary_targets "$root")
  for target in $targets; do
    expected=$(print_line "${IMIRROR_BINARIES:-}" | sed -n "s/ $target\$//p")
    [ -z "$expected" ] || break
  done
  if [ -z "$may_download" ]; then
    no_binary='--no-binary was given'
  elif [ -z "$expected" ]; then
    no_binary="the node has no binary for ${targets%% *}. \
Copy imirror-${targets%% *} from the release to /usr/lib/imirror/ on the node"
  elif ! command -v sha256sum >/dev/null; then
    no_binary='sha256sum is needed to verify the download, and is not installed'
  elif [ -x "$root$BINARY" ] && [ "$(sha256 "$root$BINARY")" = "$expected" ]; then
    try_binary "$root$BINARY"
  elif create_download; then
    is_update_expected=yes no_binary='no node responds, or neither curl nor wget is installed'
    for source in $1; do
      is_node "$source" || continue
      url=http://$source/-/program/imirror-$target
      if { is_compression_useful "$source" && save_binary "$url.gz" gzip -dc; } || save_binary "$url" cat; then
        try_binary "$download"
        break
      fi
    done
  fi
}

# Prints the targets whose binary can run on the system under ROOT, best first. `uname -m` names only the kernel, and a
# 64-bit kernel can run a 32-bit system. The musl binaries of a release are static, so they need only the right kernel.
binary_targets() { # ROOT
  kernel=$(uname -m)
  case $kernel in i?86) kernel=i686 ;; arm*) kernel=arm ;; esac
  case $kernel:$(getconf LONG_BIT 2>/dev/null) in
    x86_64:32) user_space=i686 ;;
    aarch64:32) user_space=arm ;;
    *) user_space=$kernel ;;
  esac
  if has_only_musl "$1"; then
    echo "${user_space}_musl ${kernel}_musl"
  elif grep -qs musl "$1/usr/bin/ldd"; then
    echo "${user_space}_musl ${kernel}_musl $user_space"
  else
    echo "$user_space ${user_space}_musl ${kernel}_musl"
  fi
}

# Succeeds if the system under ROOT uses musl and lacks glibc's loader, which a package such as gcompat can add.
has_only_musl() { # ROOT
  grep -qs musl "$1/usr/bin/ldd" && [ -z "$(for_each_file "$1" 'lib*/ld-linux*' print_line)" ]
}

# Tests whether the binary should be downloaded compressed from NODE. From this machine, that would only cost time.
is_compression_useful() { # NODE
  case $1 in localhost:* | 127.* | '[::1]:'*) return 1 ;; esac
  command -v gzip >/dev/null
}

# Downloads URL through the command FILTER into $download, and verifies the result.
# Reads $expected. Sets $no_binary on failure.
save_binary() { # URL FILTER…
  binary_url=$1
  shift
  if ! get 600 "$binary_url" | "$@" | head -c $MAX_BINARY_BYTES >"$download"; then
    no_binary="cannot write to ${download%/*}; check the free disk space"
  elif [ "$(sha256 "$download")" != "$expected" ]; then
    no_binary="$binary_url is incomplete or does not match the checksum in this script. Download the script again"
  else
    return 0
  fi
  return 1
} 2>/dev/null

# Prints the SHA-256 of FILE.
sha256() { # FILE
  sha256sum <"$1" | cut -d ' ' -f 1
} 2>/dev/null

# Creates an empty executable file for a new binary. The file is on the file system where the binary will be installed,
# because temporary directories are often small or mounted noexec. A dry run creates the file in $work instead, if
# programs can run from there.
# Sets $download, which the exit trap deletes. Sets $no_binary on failure.
create_download() {
  find_existing_directory "$root${BINARY_FILE%/*}"
  # A dry run does not hold the setup lock, so its file name includes the process ID to avoid a clash with another run.
  download=$directory/.imirror.download${dry_run:+.$$}
  if [ -n "$dry_run" ] && create_executable "$work/imirror" && [ -x "$work/imirror" ]; then download=$work/imirror; fi
  create_executable "$download" && return 0
  download='' no_binary="cannot write to ${directory:-/}"
  return 1
}

# Replaces PATH with an empty executable file.
create_executable() { # PATH
  rm -f "$1" && true >"$1" && chmod 755 "$1"
} 2>/dev/null

# Tests whether FILE runs on this system and is an imirror binary that can run a relay.
# Sets $binary to FILE, or $no_binary to the reason.
try_binary() { # FILE
  complaint=$(run_in_target "$1" --version 2>&1 </dev/null)
  case $?:$complaint in
    '0:imirror '*)
      if "$1" client relay --help 2>/dev/null </dev/null | grep -q -e --owner; then
        binary=$1 no_binary=''
      else
        no_binary="$complaint is too old for these hooks"
      fi
      ;;
    *GLIBC_*) no_binary='the binary needs a newer C library than this system has. Releases need only glibc 2.17' ;;
    126:*ermission*) no_binary="${1%/*} does not allow programs to run; it may be mounted noexec" ;;
    127:*) no_binary='this system has another architecture or another C library than the node, such as musl' ;;
    *) no_binary='it is damaged or was built for another architecture' ;;
  esac
} 2>/dev/null

# Runs a program in the system that is being set up. With --root, this uses chroot where possible, because the image may
# have a different C library or architecture from the host.
run_in_target() { # FILE ARGUMENT…
  case $1 in
    "$root"/*)
      if [ -n "$root" ] && [ -e "$root/usr/bin/env" ] && [ "$(id -u)" = 0 ]; then
        target_program=${1#"$root"}
        shift
        set -- env "PATH=$PATH:/usr/sbin:/sbin" chroot "$root" "$target_program" "$@"
      fi
      ;;
  esac
  "$@"
}

# Stages the installation of the new imirror binary, or keeps the installed binary if there is no new one.
# Reads $package, $binary and $download.
stage_binary() {
  if [ -n "$package" ]; then
    stage_link "$BINARY_FILE" "$PACKAGE_BINARY"
  elif [ -n "$binary" ] && [ "$binary" = "$download" ]; then
    stage_binary_file "$download"
    [ -e "$root$BINARY" ] || record_addition "binary $BINARY_FILE"
  elif [ -h "$root$BINARY" ] && [ -e "$root$BINARY_FILE" ]; then
    list_file "$BINARY_FILE"
  elif [ -e "$root$BINARY" ]; then
    stage_binary_file "$(readlink -f "$root$BINARY")"
  else
    return 0
  fi
  # The links are relative, so that they also work under --root.
  stage_link "$BINARY" "../..${BINARY_FILE#/usr/local}"
  [ -n "$package" ] || stage_link "$EXEC_LINK" "..${BINARY_FILE#/usr/local}"
}

# Stages FILE as the imirror binary, without copying it into $work.
stage_binary_file() { # FILE
  list_file "$BINARY_FILE"
  stage_change "$root$BINARY_FILE"
  print_line "$1" >"$work/$number.source" || fail_no_space
}

# Gives the binary the SELinux label of its path. Until then, it has the label of the directory where it was created.
# restorecon runs in its own domain, so SELinux would log a denial if it inherited the descriptor of the setup lock.
label_binary() {
  [ -n "$root" ] || ! command -v restorecon || restorecon -R "${BINARY_FILE%/*}"
} >/dev/null 2>&1 9>&-

# If no imirror binary runs on this machine, warns which features are unavailable and explains how to get a binary.
# Reads $binary, $no_binary.
describe_binary() {
  [ -z "$binary" ] || return 0
  if accepts_plain_http; then
    queue_warning 'because of --no-binary, this machine reaches its nodes over plain HTTP, even for HTTPS repositories.' \
      'Anybody on the network between them can see the names of its packages, and withhold its updates.'
    return
  fi
  effect='HTTPS repositories bypass the cache, package managers use a fixed list of nodes'
  alternative="${newline}On a network that you trust, the option --no-binary caches HTTPS repositories over plain HTTP instead."
  [ ! -s "$work/site" ] || effect='all downloads bypass the cache' alternative=''
  queue_warning "the imirror binary cannot be used on this machine: $no_binary." \
    "Without the binary, $effect, and other tools cannot be set up.
Fix the cause and run the setup command again, or build imirror for this machine and add the option --binary FILE.$alternative"
}

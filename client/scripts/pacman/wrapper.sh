
# --- The pacman wrapper reads the effective configuration, including mirror lists, from `pacman-conf`. In each
# repository, it inserts a `Server` before a mirror that fetches the same mirror through the node. pacman tries the next
# server when one fails, and skips a server that keeps failing. `CacheServer` is unsuitable: pacman never skips a cache
# server, and would wait for a node that is down on every package.

# Parses pacman's arguments. $flags holds the operation as short options; the letter `p` marks any command that the
# wrapper must pass to pacman unchanged, such as one whose configuration file is missing or is a pipe.
# Sets $flags, $config, $root, $arch, $noconfirm, $is_debugging, $has_targets.
parse_arguments() { # ARGUMENT…
  flags='' config='' root='' arch='' noconfirm='' is_debugging='' has_targets=''
  while [ $# -gt 0 ]; do
    case $1 in
      --) has_targets=yes && break ;;
      --sync) flags=S$flags ;;
      --files) flags=F$flags ;;
      --ref*) flags=${flags}y ;;
      --sysu*) flags=${flags}u ;;
      --search | --info | --list | --groups | --clean) flags=${flags}s ;;
      --print* | --help | --version | --query | --remove | --upgrade | --database | --deptest) flags=${flags}p ;;
      # With --sysroot, pacman reads configuration files that the wrapper cannot locate.
      --sysr*) flags=${flags}p ;;
      --config=*) config=${1#*=} ;;
      --config) config=$2 ;;
      --root=*) root=${1#*=} ;;
      --root) root=$2 ;;
      --arch=*) arch=${1#*=} ;;
      --arch) arch=$2 ;;
      --noconfirm) noconfirm=yes ;;
      --confirm) noconfirm='' ;;
      --debug*) is_debugging=yes ;;
      --*) ;;
      -*r*)
        root=${1#*r}
        root=${root:-$2}
        flags=$flags${1%%r*}
        ;;
      -?*) flags=$flags${1%%b*} ;;
      *) has_targets=yes ;;
    esac
    case $1 in --config | --config=*) is_rereadable "$config" || flags=${flags}p ;; esac
    shift
  done
}

# Succeeds if the operation downloads databases or repository packages.
# Reads $flags, $has_targets.
may_download() {
  case $flags in
    *[pQRUDTVh]*) return 1 ;;
    *[SF]*y* | *y*[SF]*) ;;
    *F* | *[silgc]*) return 1 ;;
    *S*) case $has_targets$flags in yes* | *u*) ;; *) return 1 ;; esac ;;
    *) return 1 ;;
  esac
  # pacman refuses other users. `id` gets the caller's environment, because `checkupdates` runs pacman under fakeroot.
  [ -w /etc ] || [ "$(exec_as_caller /usr/bin/id -u)" = 0 ]
}

# Prints pacman's effective configuration, as `pacman-conf` reports it.
# Reads $program, $config, $root, $arch.
print_settings() {
  if [ -n "$arch" ]; then
    printf '[options]\nArchitecture = %s\nInclude = %s\n' "$arch" "${config:-/etc/pacman.conf}" |
      "${program%/*}/pacman-conf" --config /dev/stdin ${root:+--rootdir "$root"}
  else
    "${program%/*}/pacman-conf" ${config:+--config "$config"} ${root:+--rootdir "$root"} </dev/null
  fi
} 2>/dev/null

# Reads pacman's effective configuration. `pacman-conf` takes as long to start as pacman, so its output for the default
# configuration is saved, provided that all included files are directly in /etc/pacman.d. The process's personality
# decides the value of `Architecture = auto`.
# Reads $IMIRROR_CHECK and the variables of `print_settings`. Sets $original_settings.
read_settings() {
  set -- /etc/pacman.conf
  for included in /etc/pacman.d/*; do [ ! -f "$included" ] || set -- "$@" "$included"; done
  if [ -z "$config$root$arch${IMIRROR_CHECK:-}" ] && read -r personality </proc/$$/personality &&
    load_saved_text "pacman-settings-$personality" "${program%/*}/pacman-conf" "$@"; then
    original_settings=$saved_text
    return
  fi
  original_settings=$(print_settings) || return
  [ -z "$fingerprint" ] || grep -h '^[[:space:]]*Include' "$@" | grep -qv '= */etc/pacman\.d/[^./][^/]*$' ||
    save_text "$original_settings"
} 2>/dev/null

# Generates a pacman.conf with the node as the first server, and fails if no repository uses the node. A `#+` comment
# marks a cached repository, and a `#-` comment gives the reason why a repository is not cached.
# Reads the variables of `read_settings`. Sets $settings, $node.
generate_settings() {
  settings='' root_directory='' section=options level='' default_level='' is_first_server='' omitted='' key=''
  read_settings || return
  for_each_line "$original_settings" add_setting
  case $settings in *"$newline#+ "*) ;; *) return 1 ;; esac
}

# Appends one line from `pacman-conf` to the generated configuration.
# Reads $line. Sets $settings, and the parser's state: $section, $key, $level, $default_level, $is_first_server,
# $omitted, $root_directory, $unsigned_servers.
add_setting() {
  # If the previous line was an omitted default directory and this line has the same key, restore the omitted line.
  # Otherwise this value would replace the default instead of adding to it.
  [ -z "$omitted" ] || [ "$key" != "${line%%=*}" ] || settings=$settings$omitted$newline
  omitted=''
  case $line in
    # Omit pacman's default paths. If they are set explicitly, pacman requires them to exist.
    'RootDir = /' | 'GPGDir = /etc/pacman.d/gnupg/') return 0 ;;
    "DBPath = $root_directory/var/lib/pacman/" | "LogFile = $root_directory/var/log/pacman.log") return 0 ;;
    'RootDir = '*) root_directory=${line#*= } root_directory=${root_directory%/} ;;
    'CacheDir = /var/cache/pacman/pkg/' | 'HookDir = /etc/pacman.d/hooks/')
      if [ "$key" != "${line%%=*}" ]; then
        omitted=$line key=${line%%=*}
        return 0
      fi
      ;;
    \[*\])
      [ "$section" != options ] || default_level=$level
      section=${line#?} section=${section%?} level='' is_first_server=yes
      ;;
    'SigLevel = '*) level="$level ${line#*= }" ;;
    'Server = '*)
      if [ -n "$is_first_server" ]; then add_first_server "${line#*= }"; else add_next_server; fi
      [ -n "$is_signed" ] || unsigned_servers=${unsigned_servers:-}$line
      ;;
  esac
  key=${line%%=*} settings=$settings$line$newline
}

# Inserts the node before a repository's first server, or adds a `#-` comment with the reason why the repository
# bypasses the cache.
# Reads $section, $level, $default_level, $flags. Sets $settings, $is_first_server, $is_signed, $repository_name, $node,
# $mirror, $zeros.
add_first_server() { # URL
  is_first_server='' is_signed='' repository_name=$section mirror=$1 zeros=''
  ! requires_signatures "${level:-$default_level}" || is_signed=yes
  if case $flags in '' | *y*) choose_mirror "$1" ;; *) map_to_node "$1" "$is_signed" ;; esac; then
    settings="$settings#+ $section $at/$section.db${newline}Server = $at$newline" zeros=0
  else
    settings="$settings#- $section: $why$newline"
  fi
}

# Inserts the node before one of the next ten mirrors, so that a file which the earlier mirrors lack is cached too.
# pacman skips a HOST:PORT after three errors, so each entry spells the node's port with another number of zeros.
# Reads $line, $mirror, $is_signed, $node. Sets $settings, $zeros.
add_next_server() {
  [ -n "$zeros" ] && [ ${#zeros} -le 10 ] && [ "${line#*= }" != "$mirror" ] || return 0
  may_request_from_node "${line#*= }" "$is_signed" && at_node "${line#*= }" || return 0
  settings="${settings}Server = http://${node%:*}:$zeros${node##*:}/${at#*//*/}$newline" zeros=0$zeros
}

# How many seconds the node may take to download a database from a mirror that works. pacman itself would bypass the
# node after ten seconds without data. The node reports a silent mirror much earlier than this.
DATABASE_TIMEOUT=300

chosen_mirrors=''
# Chooses the mirror whose database pacman gets through the node: the one at URL, or else the first one that works, or
# else the one with the most recent copy. Fails if that mirror works only without the node. A mirror's repositories
# usually fail together, so the choice is reused for the other repositories that have the same first mirror.
# Reads $section, $is_signed. Sets $mirror, $at, $node, $chosen_mirrors, and $why if it fails.
choose_mirror() { # URL
  may_request_from_node "$1" "$is_signed" || return
  base=$1/ base=${base%/"$section"/*}
  case $chosen_mirrors in
    *" $base=$base "*) at_node "$1" && return ;;
    *" $base="*)
      mirror=${chosen_mirrors#*" $base="}
      mirror=$(print_servers | grep -F -m 1 -e "${mirror%% *}")
      may_request_from_node "$mirror" "$is_signed" && at_node "$mirror" && return
      ;;
  esac
  mirror=$1
  if has_current_database 10; then
    :
  elif working_mirror=$(print_working_mirror "$section.db" print_servers); then
    mirror=$working_mirror
    [ "$mirror" != "$1" ] || is_upstream_slow "$1" || return
    may_request_from_node "$mirror" "$is_signed" && has_current_database $DATABASE_TIMEOUT || return
  else
    # This machine may have no internet access of its own.
    failover_urls=$(print_servers)
    if choose_mirror_on_node "$at" "$section.db" || is_upstream_slow "$1"; then
      ! has_current_database $DATABASE_TIMEOUT || why=''
    fi
    [ "$why" != "$STALE" ] || warn_of_stale_metadata "repository $section"
  fi
  chosen=$mirror/ chosen_mirrors="$chosen_mirrors $base=${chosen%/"$section"/*} "
  at_node "$mirror"
}

# Succeeds if the node serves the current database of the repository's mirror.
# Reads $mirror, $section. Sets $at, and $why if it fails.
has_current_database() { # SECONDS
  at_node "$mirror" && node_serves "$mirror" "$at/$section.db" "$1" || return
  ! has_stale_metadata "repository $section" "$at/$section.db" || { why=$STALE && return 1; }
}

# Prints the current repository's servers.
# Reads $original_settings, $section.
print_servers() {
  printf '%s\n' "${original_settings#*"[$section]"}" | sed -n -e '/^\[/q' -e 's/^Server = //p'
}

# Succeeds if this SigLevel requires trusted signatures on the packages or on the database.
# Uses no variables.
requires_signatures() { # SIGLEVEL
  case $1 in *PackageRequired*PackageTrustedOnly* | *DatabaseRequired*DatabaseTrustedOnly*) ;; *) return 1 ;; esac
}

# Runs pacman with the generated configuration. `--config` is dropped, because that file has already been read.
# Reads $settings and the variables of `parse_arguments`.
exec_with_settings() { # ARGUMENT…
  previous=''
  for word; do
    shift
    case $previous:$word in
      --:*) set -- "$@" "$word" && continue ;;
      --config:*) word='' ;;
      *:--config | *:--config=*) ;;
      *) set -- "$@" "$word" ;;
    esac
    previous=$word
  done
  if can_run_in_parallel "$@" && write_parallel_settings; then run_in_parallel "$@"; fi
  exec_with_server "$node" --config /dev/fd/9 "$@" 9<<END
$settings
END
}

# --- More parallel downloads hide the round trips between the node and a distant mirror. `ParallelDownloads` applies to
# all servers, so the wrapper raises it only for a run in which the node is the only server. If a download fails in that
# run, nothing has been installed yet, and pacman runs again with its mirrors and the original limit.

PARALLEL_DOWNLOADS=32
# A limit of at least this value is left alone, which lets an administrator rule out the second run.
SUFFICIENT_DOWNLOADS=16

# Succeeds if pacman may download packages and could be run a second time. A second run cannot read targets or replies
# from a pipe again. `--debug` is excluded too: the wrapper detects a failed download by the node's address on standard
# error, and debug output always contains that address.
# Reads $flags, $has_targets, $is_debugging, $noconfirm.
can_run_in_parallel() { # ARGUMENT…
  case $has_targets$flags in *F* | *[ilgc]*) return 1 ;; yes* | *u*) ;; *) return 1 ;; esac
  case " $* " in *' - '*) return 1 ;; esac
  [ -z "$is_debugging" ] && { [ -n "$noconfirm" ] || [ -t 0 ]; }
}

# Writes $work/pacman.conf, which has the node as the only server and a higher `ParallelDownloads`. Fails if parallel
# downloads are off or already high enough, or if any download would bypass the node.
# Reads $settings, $node. Sets $work and the variables of `start_relay`.
write_parallel_settings() {
  is_cached='' limit=1 has_timeout=yes
  for_each_line "$settings" check_parallel_setting && [ "$limit" -gt 1 ] && [ "$limit" -lt $SUFFICIENT_DOWNLOADS ] &&
    make_run_directory pacman && mkfifo "$work/stderr" "$work/relay" || return
  start_relay
  for_each_line "$settings" print_parallel_setting >"$work/pacman.conf"
} 2>/dev/null

# Fails if a line of the configuration makes downloads bypass the node.
# Reads $line, $node. Sets $limit, $is_cached, $has_timeout.
check_parallel_setting() {
  case $line in
    \[*\]) is_cached='' ;;
    '#+ '*) is_cached=yes ;;
    'ParallelDownloads = '*) limit=${line#*= } ;;
    DisableDownloadTimeout) has_timeout='' ;;
    'Server = file:'*) ;;
    'Server = '*) [ -n "$is_cached" ] ;;
    'CacheServer = '* | 'XferCommand = '*) return 1 ;;
  esac
}

# Starts `imirror client relay`, if the binary works. The node queues some of the parallel downloads, and pacman's
# timeout would fail them. The relay replaces that timeout with one that expires only if no download receives anything.
# Reads $HERE, $work, $node, $has_timeout, $is_binary_working. Sets $address, to which pacman connects, and $relay_pid.
start_relay() {
  address=$node relay_pid=''
  [ -n "$has_timeout" ] && { [ -n "$is_binary_working" ] || timeout 5 "$HERE/imirror" --version >/dev/null; } || return
  "$HERE/imirror" client relay "$node" >"$work/relay" &
  read -r address <"$work/relay"
  case $address in 127.0.0.1:*) relay_pid=$! ;; *) address=$node ;; esac
} </dev/null

# Prints one line of the configuration that uses only the node.
# Reads $line, $node, $address, $relay_pid.
print_parallel_setting() {
  case $line in
    '[options]') line=$line${relay_pid:+${newline}DisableDownloadTimeout} ;;
    'ParallelDownloads = '*) line="ParallelDownloads = $PARALLEL_DOWNLOADS" ;;
    "Server = http://$node/"*) line="Server = http://$address/${line#*//*/}" ;;
    "Server = http://${node%:*}:0"*)
      zeros=${line#*//"${node%:*}":}
      line="Server = http://${address%:*}:${zeros%%[1-9]*}${address##*:}/${line#*//*/}"
      ;;
    'Server = file:'*) ;;
    'Server = '*) return 0 ;;
  esac
  printf '%s\n' "$line"
}

# Runs pacman with the node as its only server, and exits with pacman's status unless a download has failed. A failed
# download is detected by the server's address in pacman's error output, which works in every locale.
# Reads $work, $node, $address, $relay_pid, $program, $config, $noconfirm, $limit. Sets $status.
run_in_parallel() { # ARGUMENT…
  (trap '' HUP TERM && exec tee "$work/errors") <"$work/stderr" >&2 &
  caller_environment=$imirror_caller run=''
  read -r run 2>/dev/null </proc/sys/kernel/random/uuid
  imirror_caller="$imirror_caller
    export HTTP_USER_AGENT=\"\${HTTP_USER_AGENT:-$user_agent} imirror-run/${run%%-*} imirror-parallel/$limit\""
  run_and_wait exec_with_server "$address" --config "$work/pacman.conf" "$@" 2>"$work/stderr"
  { [ -z "$relay_pid" ] || kill "$relay_pid"; wait; } 2>/dev/null
  has_failed='' imirror_caller=$caller_environment
  [ "$status" = 0 ] || [ -n "$is_interrupted" ] || ! grep -qF -e "$address" "$work/errors" || has_failed=yes
  # pacman takes a signature only from the server of its package, so the node would fail it again.
  needs_bypass=''
  ! grep -q '\.pkg\.tar[.a-zA-Z0-9]*\.sig' "$work/errors" || needs_bypass=yes
  rm -rf "$work"
  [ -n "$has_failed" ] || exit "$status"
  echo "imirror: A download from $node failed. Running pacman again with its own mirrors." >&2
  [ -n "$noconfirm" ] || echo 'imirror: Nothing has been installed yet, so pacman repeats its questions.' >&2
  if [ -z "$needs_bypass" ] && is_node "$node"; then return; fi
  exec_as_caller "$program" ${config:+--config "$config"} "$@"
}

# --- pamac's service gets a copy of the mirror list with the node in its first line. The copy is bind-mounted, so it
# must be updated in place.

MIRROR_LIST=/etc/pacman.d/mirrorlist

# Writes pamac's copy of the mirror list, with the node as the first server. Creates no copy if no node responds.
# Sets the variables of `generate_settings`.
copy_mirror_list() { # COPY
  # If pamac has regenerated the mirror list in the copy, write the new list back to the real file.
  if [ -s "$1" ] && [ -s "$1.written" ] && ! is_same "$1" "$1.written"; then
    grep -vxF -e "$(sed q "$1.written")" "$1" | write_back $MIRROR_LIST || return
  fi
  parse_arguments && generate_settings
  mirror=$(sed -n 's/^[[:space:]]*Server[[:space:]]*=[[:space:]]*\([^[:space:]]*\).*/\1/p' $MIRROR_LIST |
    while read -r url; do case $chosen_mirrors in *"=${url%%/\$*}"*) echo "$url" && break ;; esac; done)
  require_node "$mirror" || [ -e "$1" ] || return
  first_line='# No node can serve these repositories at the moment.' is_signed=''
  case $unsigned_servers in *"${mirror%%\$*}"*) ;; *) is_signed=yes ;; esac
  ! map_to_node "$mirror" "$is_signed" || first_line="Server = $at"
  { printf '%s\n' "$first_line" && cat $MIRROR_LIST; } >"$1.new" || return
  # COPY.written holds the content that this script last wrote. Remove that file first, so that a partially written copy
  # is not mistaken for a change by pamac.
  is_same "$1" "$1.new" || { rm -f "$1.written" && cat "$1.new" >"$1"; } || return
  mv -f "$1.new" "$1.written"
}

find_program pacman
user_agent='pacman/7 libalpm/15'
case $1 in
  --imirror)
    IMIRROR_CHECK=yes
    parse_arguments "$@"
    unset_node_proxy
    generate_settings
    printf %s "$settings"
    exit 0
    ;;
  --imirror=*)
    # Write a pacman.conf for a service such as PackageKit. The file is created only if a repository uses the node.
    file=${1#*=}
    parse_arguments
    rm -f "$file"
    mkdir -p "${file%/*}" && generate_settings && printf %s "$settings" >"$file.$$" && mv "$file.$$" "$file"
    exit
    ;;
  --imirror-list=*)
    file=${1#*=}
    mkdir -p "${file%/*}" && copy_mirror_list "$file"
    exit
    ;;
esac
parse_arguments "$@"
if may_download; then
  unset_node_proxy
  if [ -d /dev/fd ] && generate_settings; then
    printf %s "$stale_warnings" >&2
    exec_with_settings "$@"
  fi
fi
exec_as_caller "$program" "$@"


# --- The pacman wrapper reads the effective configuration, including mirror lists, from `pacman-conf`. In each
# repository it inserts the node's URL for the first mirror as the first `Server`. pacman tries the next server when one
# fails, and skips a server that keeps failing. `CacheServer` is unsuitable: pacman never skips it, and would wait for
# it on every package.

# Parses pacman's arguments. Stores the operation in $flags and records which configuration pacman will read.
options() { # ARGUMENTS
  flags='' config='' root='' arch='' sysroot='' noconfirm='' single_run=''
  while [ $# -gt 0 ]; do
    case $1 in
      --) break ;;
      --sync) flags=S$flags ;;
      --files) flags=F$flags ;;
      --refresh) flags=${flags}y ;;
      --search | --info | --list | --groups | --clean) flags=${flags}s ;;
      --print* | --help | --version | --query | --remove | --upgrade | --database | --deptest) flags=${flags}p ;;
      --config=*) config=${1#*=} ;;
      --config)
        config=$2
        # If the value is missing, bypass the node and let pacman report the error.
        [ $# -gt 1 ] || flags=p$flags
        ;;
      --root=*) root=${1#*=} ;;
      --root) root=$2 ;;
      --arch=*) arch=${1#*=} ;;
      --arch) arch=$2 ;;
      --sysroot*) sysroot=yes ;;
      --noconfirm) noconfirm=yes ;;
      --confirm) noconfirm='' ;;
      --debug*) single_run=yes ;;
      --*) ;;
      -*r*)
        root=${1#*r}
        root=${root:-$2}
        flags=$flags${1%%r*}
        ;;
      -*) flags=$flags${1%%b*} ;;
    esac
    shift
  done
}

# Succeeds if the operation downloads databases or repository packages. Fails with --sysroot, because pacman then reads
# configuration files that the wrapper cannot locate.
fetches() {
  case $sysroot$flags in
    yes* | *[pQRUDTVh]*) return 1 ;;
    *[SF]*y* | *y*[SF]*) ;;
    *F* | *[silgc]*) return 1 ;;
    *S*) ;;
    *) return 1 ;;
  esac
}

read_settings() {
  if [ -n "$arch" ]; then
    printf '[options]\nArchitecture = %s\nInclude = %s\n' "$arch" "${config:-/etc/pacman.conf}" |
      "${program%/*}/pacman-conf" --config /dev/stdin ${root:+--rootdir "$root"}
  else
    "${program%/*}/pacman-conf" ${config:+--config "$config"} ${root:+--rootdir "$root"}
  fi
}

# Adds the node to the output of `pacman-conf`. A `#+` comment marks a cached repository, and a `#-` comment gives the
# reason why one is not cached.
put_node_in_front() {
  root='' section=options level='' all='' first='' default='' key=''
  while IFS= read -r line; do
    # A default directory must be kept if it is one of several values for the same key.
    [ "$key" != "${line%%=*}" ] || [ -z "$default" ] || printf '%s\n' "$default"
    default=''
    case $line in
      # Omit pacman's default paths. If they are set explicitly, pacman requires them to exist.
      'RootDir = /') continue ;;
      'RootDir = '*) root=${line#*= } root=${root%/} ;;
      "DBPath = $root/var/lib/pacman/" | "LogFile = $root/var/log/pacman.log" | 'GPGDir = /etc/pacman.d/gnupg/') continue ;;
      'CacheDir = /var/cache/pacman/pkg/' | 'HookDir = /etc/pacman.d/hooks/')
        if [ "$key" != "${line%%=*}" ]; then
          default=$line key=${line%%=*}
          continue
        fi
        ;;
      \[*\])
        [ "$section" != options ] || all=$level
        section=${line#?} section=${section%?} level='' first=yes
        ;;
      'SigLevel = '*) level="$level ${line#*= }" ;;
      'Server = '*)
        if [ -n "$first" ]; then
          first=''
          if is_for_node "${line#*= }" "$(signed "${level:-$all}")"; then
            printf '#+ %s %s\nServer = %s\n' "$section" "$at/$section.db" "$at"
          else
            printf '#- %s: %s\n' "$section" "$why"
          fi
        fi
        ;;
    esac
    key=${line%%=*}
    printf '%s\n' "$line"
  done
}

# Prints `yes` if signatures protect the packages.
signed() { # SIGLEVEL
  case $1 in *PackageRequired*PackageTrustedOnly* | *DatabaseRequired*DatabaseTrustedOnly*) echo yes ;; esac
}

with_node() {
  LC_ALL=C
  export LC_ALL
  read_settings | put_node_in_front
}

# Runs pacman with the generated configuration. `--config` is dropped, because that file has already been read.
run() { # ARGUMENTS
  count=$#
  while [ "$count" -gt 0 ]; do
    word=$1
    shift
    count=$((count - 1))
    case $word in
      --config)
        shift
        count=$((count - 1))
        ;;
      --config=*) ;;
      *) set -- "$@" "$word" ;;
    esac
  done
  bypass_proxy
  if can_run_twice "$@" && write_parallel_settings; then run_in_parallel "$@"; fi
  exec "$program" --config /dev/fd/3 "$@" 3<<END
$settings
END
}

# --- More parallel downloads hide the round trips between the node and a distant mirror. pacman has one limit for all servers, so a run with
# a higher limit uses only the node. If a download fails, nothing has been installed yet, and pacman runs again with its mirrors and its own limit.

PARALLEL_DOWNLOADS=16

# A second run cannot read targets or replies from a pipe again. `--debug` prints the node's address even if no download has failed.
can_run_twice() { # ARGUMENTS
  case " $* " in *' - '*) return 1 ;; esac
  [ -z "$single_run" ] && { [ -n "$noconfirm" ] || [ -t 0 ]; }
}

# Writes $work/pacman.conf. Fails if parallel downloads are off or already high enough, or if any download would bypass the node.
write_parallel_settings() {
  parallel='' is_cached='' limit=1
  while IFS= read -r line; do
    case $line in
      \[*\]) is_cached='' ;;
      '#+ '*) is_cached=yes ;;
      'ParallelDownloads = '*) limit=${line#*= } line="ParallelDownloads = $PARALLEL_DOWNLOADS" ;;
      "Server = http://$node/"* | 'Server = file:'*) ;;
      'Server = '*) if [ -n "$is_cached" ]; then continue; else return 1; fi ;;
      'CacheServer = '* | 'XferCommand = '*) return 1 ;;
    esac
    parallel="$parallel$line
"
  done <<END
$settings
END
  [ "$limit" -gt 1 ] && [ "$limit" -lt $PARALLEL_DOWNLOADS ] && make_run_folder pacman && mkfifo "$work/stderr" &&
    printf %s "$parallel" >"$work/pacman.conf"
} 2>/dev/null

# Exits with pacman's status, unless a download has failed. In every language, pacman's error message then contains the node's address.
run_in_parallel() { # ARGUMENTS
  (trap '' HUP TERM && exec tee "$work/errors") <"$work/stderr" >&2 &
  run_and_wait "$program" --config "$work/pacman.conf" "$@" 2>"$work/stderr"
  wait
  trap - HUP INT QUIT TERM
  has_failed=''
  [ "$status" = 0 ] || [ -n "$stopped" ] || ! grep -qF -e "$node" "$work/errors" || has_failed=yes
  rm -rf "$work"
  [ -n "$has_failed" ] || exit "$status"
  echo "imirror: A download from $node failed. Running pacman again with its own mirrors." >&2
  is_node "$node" || exec "$program" ${config:+--config "$config"} "$@"
}

# --- pamac's service gets a copy of the mirror list with the node in its first line. The copy is bind-mounted, so it
# must be updated in place.

LIST=/etc/pacman.d/mirrorlist

copy_list() { # COPY
  # If the service has regenerated the mirror list in the copy, write the new list back to the real file.
  if [ -s "$1" ] && [ -s "$1.written" ] && ! is_same "$1" "$1.written"; then
    grep -vxF -e "$(sed q "$1.written")" "$1" | write_back $LIST || return
  fi
  find_node || [ -e "$1" ] || return
  first=$(sed -n 's/^[[:space:]]*Server[[:space:]]*=[[:space:]]*\([^[:space:]]*\).*/\1/p' $LIST | sed q)
  line='# No node has these repositories now.'
  [ -z "$node" ] || ! is_for_node "$first" "$(all_signed "${first%%\$*}")" || line="Server = $at"
  { printf '%s\n' "$line" && cat $LIST; } >"$1.new" || return
  # Remove the `.written` reference first, so that a partially written copy is not mistaken for a change by the service.
  is_same "$1" "$1.new" || { rm -f "$1.written" && cat "$1.new" >"$1"; } || return
  mv -f "$1.new" "$1.written"
}

# Prints `yes` if signatures protect every repository that uses this server.
all_signed() { # URL
  conf=${program%/*}/pacman-conf
  repositories=$("$conf" --repo-list) || return
  for repository in $repositories; do
    "$conf" --repo "$repository" Server | grep -qF -e "$1" || continue
    [ -n "$(signed "$("$conf" --repo "$repository" SigLevel | grep . || "$conf" SigLevel)")" ] || return
  done
  echo yes
}

find_program pacman
case $1 in
  --imirror)
    export IMIRROR_CHECK=yes
    options "$@"
    find_node && with_node
    exit 0
    ;;
  --imirror=*)
    # Write the configuration for a service. The file is created only if a node responds.
    file=${1#*=}
    options
    rm -f "$file"
    mkdir -p "${file%/*}" && find_node && with_node >"$file.$$" && grep -q '^#+' "$file.$$" && mv "$file.$$" "$file"
    exit
    ;;
  --imirror-list=*)
    file=${1#*=}
    mkdir -p "${file%/*}" && copy_list "$file"
    exit
    ;;
esac
options "$@"
if fetches && [ -d /dev/fd ] && find_node; then
  settings=$(with_node)
  case $settings in *'#+ '*) run "$@" ;; esac
fi
exec "$program" "$@"


# --- The pacman wrapper reads the effective configuration, including mirror lists, from `pacman-conf`. It replaces
# each repository's servers with the list from shared/mirrors.sh. pacman tries the next server when one fails, and skips
# a server that keeps failing. `CacheServer` is unsuitable: pacman never skips a cache server, and would wait for a node
# that is down on every package. `ParallelDownloads` is not raised, because it also applies to the mirrors.

# Parses pacman's arguments. $flags holds the operation as short options; the letter `p` marks any command that the
# wrapper must pass to pacman unchanged, such as one whose configuration file is missing or is a pipe.
# Sets $flags, $config, $root, $arch, $database_directory, $has_targets, $disables_timeout.
parse_arguments() { # ARGUMENT…
  flags='' config='' root='' arch='' database_directory='' has_targets='' disables_timeout=''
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
      --dbpath=*) database_directory=${1#*=} ;;
      --dbpath) database_directory=$2 ;;
      --disable-d*) disables_timeout=yes ;;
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
    # The value of an option is not a target.
    case ${1%%b*}:$1 in
      *:--config | *:--dbpath | *:--logfile | *:--color | *:--cachedir) [ $# = 1 ] || shift ;;
      --* | *r*:* | [!-]*) ;;
      *:-*b?*) database_directory=${1#*b} ;;
      *:-*b)
        database_directory=$2
        [ $# = 1 ] || shift
        ;;
    esac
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
# Reads the variables of `read_settings`. Sets $settings, $node, $run_id.
generate_settings() {
  settings='' root_directory='' section=options level='' default_level='' omitted='' key=''
  servers='' unsigned_servers=''
  choose_run_id
  read_settings || return
  for_each_line "$original_settings" add_setting
  add_servers
  case $settings in *"$newline#+ "*) ;; *) return 1 ;; esac
}

# Appends one line from `pacman-conf` to the generated configuration.
# Reads $line. Sets $settings, and the parser's state: $section, $key, $level, $default_level, $servers,
# $omitted, $root_directory, $transfer_obstacle.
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
      add_servers
      [ "$section" != options ] || default_level=$level
      section=${line#?} section=${section%?} level=''
      ;;
    # The node can redirect to a mirror. Without -L, curl would save that response as the database. It becomes the last
    # option, because -q works only as the first.
    'XferCommand = curl '* | 'XferCommand = /'*'/curl '*)
      case $line in *' -- '*) line="${line%% -- *} -L -- ${line#* -- }" ;; *) line="$line -L" ;; esac
      ! sets_own_proxy_exceptions || transfer_obstacle="the proxy of curl could get the requests. Add --noproxy 127.0.0.1 to XferCommand"
      ;;
    'SigLevel = '*) level="$level ${line#*= }" ;;
    'Server = '*) servers=$servers${line#*= }$newline && return 0 ;;
  esac
  key=${line%%=*} settings=$settings$line$newline
}

transfer_obstacle=''
# Succeeds if curl could send the relay's URLs to a proxy, because its option `noproxy` overrides the variable `no_proxy`.
# Another configuration file can contain that option too.
# Reads $line, $HOME.
sets_own_proxy_exceptions() {
  case ${line##*--noproxy} in "$line" | *' -'*K* | *--config*) ;; *127.0.0.1*) return 1 ;; esac
  { printf '%s\n' "$line" && cat "${HOME:-/root}/.curlrc" "${HOME:-/root}/.config/curlrc"; } |
    grep -E '^([^#]*(noproxy|--config|[[:space:]]-[A-Za-z]*K)|[[:space:]]*(config|-K))' |
    grep -Eqv 'noproxy.*127\.0\.0\.1|noproxy[[:space:]=:]+.?[*].?([[:space:]]|$)'
} 2>/dev/null

# Appends the translated servers of the repository that has just ended, after its `#+` or `#-` comment.
# Reads $section, $level, $default_level, $transfer_obstacle, $IMIRROR_CHECK. Sets $settings, $is_signed, $repository_name, $node,
# $names_run, $kept_since and $unsigned_servers, and clears $servers.
add_servers() {
  [ -n "$servers" ] || return 0
  is_signed=yes repository_name=$section server_lines='' file_url='' names_run=''
  # If the URL contains the run ID, the node requests the signature as soon as it has served the database.
  ! needs_early_signature "${level:-$default_level}" || names_run=yes
  limit_old_copies
  requires_signatures "${level:-$default_level}" || is_signed='' unsigned_servers=$unsigned_servers$servers
  why=${transfer_obstacle:-${why:-}}
  if [ -z "$transfer_obstacle" ] && split_lines "$servers" for_each_entry add_server; then
    [ -z "${IMIRROR_CHECK:-}" ] || split_lines "$servers" find_url_to_check "$section.db"
    settings="$settings#+ $section $file_url$newline$server_lines"
  else
    settings="$settings#- $section: $why$newline$server_lines"
  fi
  servers=''
}

# Finds the time of this machine's own database, which pacman takes from the mirror's `Last-Modified`. An `XferCommand`
# must preserve that time, as `curl -R` does.
# Reads $flags, $has_targets, $database_directory, $original_settings, $section. Sets $kept_since.
limit_old_copies() {
  case $flags in *y*) ;; *) return 0 ;; esac
  kept_since=$NO_OLD_COPY
  # `-uu` downgrades.
  case $flags in *u*u*) return 0 ;; esac
  # `checkupdates` only refreshes, into a directory of its own, and its exit status says whether updates exist.
  case $has_targets$flags in
    yes* | *[uF]*) ;;
    *) [ -z "$database_directory" ] || return 0 ;;
  esac

  databases=${original_settings#*"${newline}DBPath = "}
  databases=${database_directory:-${databases%%"$newline"*}}
  case $flags in *F*) own_database=$databases/sync/$section.files ;; *) own_database=$databases/sync/$section.db ;; esac
  if [ -e "$own_database" ]; then
    kept_since=$(exec stat -L -c %Y "$own_database") || kept_since=$NO_OLD_COPY
  # Without a database to compare, a copy can be older than the installed packages, and `-S PACKAGE` would downgrade.
  elif ! (set +f && set -- "$databases"/local/*/ && [ -d "$1" ]); then
    kept_since=''
  fi
}

port_spellings=' ' next_zeros='' names_run=''
# Appends a `Server` line. pacman skips a HOST:PORT after three errors, so that one mirror's errors would end the use of
# the node for all. The node's port is therefore spelled with another number of zeros for each mirror.
# A dead first mirror can still make pacman skip the next one, if that lacks a repository whose old copy is used.
# Reads $node, $mirror, $position, $names_run and the variables of `refreshes_without_timeout`.
# Sets $server_lines, $port_spellings, $next_zeros.
add_server() { # KIND URL
  case $1:$2 in
    live:* | kept:*)
      if [ -n "$names_run" ]; then name_run_in live "$2" && set -- "$1" "$url_with_run"; fi
      case $2 in
        "http://$node/-/live/"*) ! refreshes_without_timeout || set -- "$1" "http://$node/-/live/no-timeout/${2#*/-/live/}" ;;
      esac
      server_of "$mirror"
      [ "$1" = live ] || server=kept position=0
      case $port_spellings in
        *" $position$server="*) ;;
        *) port_spellings="$port_spellings$position$server=$next_zeros " next_zeros=0$next_zeros ;;
      esac
      zeros=${port_spellings#*" $position$server="}
      set -- "$1" "http://${node%:*}:${zeros%% *}${node##*:}/${2#*//*/}"
      ;;
  esac
  if [ "$1" = kept ] && is_site_offline; then server_lines="Server = $2$newline$server_lines"; fi
  server_lines="${server_lines}Server = $2$newline"
}

# Succeeds if pacman downloads databases without its timeout of ten seconds. The node otherwise redirects pacman
# to the mirror just before that timeout. Services do not count, because PackageKit ignores `DisableDownloadTimeout`.
# Reads $flags, $original_settings, $disables_timeout.
refreshes_without_timeout() {
  case $flags in *y*) ;; *) return 1 ;; esac
  case $original_settings in *"${newline}XferCommand = "* | *"${newline}DisableDownloadTimeout$newline"*) return 0 ;; esac
  [ -n "$disables_timeout" ]
}

# Succeeds if this SigLevel requires trusted signatures on the packages or on the database.
# Uses no variables.
requires_signatures() { # SIGLEVEL
  case $1 in *PackageRequired*PackageTrustedOnly* | *DatabaseRequired*DatabaseTrustedOnly*) ;; *) return 1 ;; esac
}

# Succeeds if pacman is certain to request the signature of a database with this SigLevel, and may do so late. Only
# parallel downloads delay that request, and `XferCommand` has none. pacman 5 lacks `ParallelDownloads`, and requests the
# signature only for a changed database.
# Reads $flags, $original_settings.
needs_early_signature() { # SIGLEVEL
  case $flags:$1 in *F*:*) return 1 ;; *y*:*DatabaseOptional* | *y*:*DatabaseRequired*) ;; *) return 1 ;; esac
  case $original_settings in
    *"${newline}XferCommand = "* | *"${newline}ParallelDownloads = 1$newline"*) return 1 ;;
    *"${newline}ParallelDownloads = "*) return 0 ;;
  esac
  return 1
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
  case $flags in *y*) ;; *) exec_pacman "$@" ;; esac

  # The mark keeps a node behind this machine's proxy from responding with an old copy.
  [ -z "${http_proxy:-}${all_proxy:-}${ALL_PROXY:-}" ] || mark_user_agent
  run_and_wait exec_pacman "$@"
  for url in $(print_old_copies "$run_id"); do
    url=${url##*/}
    print_stale_warning "repository ${url%.*}" >&2
  done
  exit "$status"
}

# Reads $settings, $node.
exec_pacman() { # ARGUMENT…
  exec_with_server "$node" --config /dev/fd/9 "$@" 9<<END
$settings
END
}

# Appends the ID of this run to pacman's user agent.
# Reads $run_id, $user_agent. Sets $imirror_caller.
mark_user_agent() {
  imirror_caller="$imirror_caller
    export HTTP_USER_AGENT=\"\${HTTP_USER_AGENT:-$user_agent} imirror-run/$run_id\""
}

# --- pamac's service gets a copy of the mirror list with the node's entries, each after a comment that marks it. The
# copy is bind-mounted, so it must be updated in place.

MIRROR_LIST=/etc/pacman.d/mirrorlist

# Collects the node's entries for the start and the end of pamac's list. The list's own lines stay in one piece, so no
# `live` entry may follow one of them.
# Sets $first_lines, $last_lines, $is_list_reached and the variables of `add_server`.
add_listed_server() { # KIND URL
  server_lines="# imirror$newline"
  add_server "$@"
  case $1:$is_list_reached in
    live:) first_lines=$first_lines$server_lines ;;
    kept:*) last_lines=$newline$server_lines ;;
    *) is_list_reached=yes ;;
  esac
}

# Writes pamac's copy of the mirror list. Creates no copy if no node responds.
# Sets the variables of `generate_settings`.
copy_mirror_list() { # COPY
  # If pamac has regenerated the mirror list in the copy, write the new list back to the real file.
  if [ -s "$1" ] && [ -s "$1.written" ] && ! is_same "$1" "$1.written"; then
    grep -vxF -e "$(sed -n -e 1p -e '/^# imirror$/{N;p;}' "$1.written")" "$1" | write_back $MIRROR_LIST || return
  fi

  parse_arguments && generate_settings
  servers=$(sed -n 's/^[[:space:]]*Server[[:space:]]*=[[:space:]]*\([^[:space:]]*\).*/\1/p' $MIRROR_LIST)
  mirror=${servers%%"$newline"*} last_lines='' is_list_reached='' repository_name=''
  first_lines="# A copy by imirror.$newline"
  require_node "$mirror" || [ -e "$1" ] || return
  case $unsigned_servers in *"${mirror%%\$*}"*) is_signed='' ;; *) is_signed=yes ;; esac
  split_lines "$servers" for_each_entry add_listed_server
  { printf %s "$first_lines" && cat $MIRROR_LIST && printf %s "$last_lines"; } >"$1.new" || return
  # COPY.written holds the content that this script last wrote. Remove that file first, so that a partially written copy
  # is not mistaken for a change by pamac.
  is_same "$1" "$1.new" || { rm -f "$1.written" && cat "$1.new" >"$1"; } || return
  mv -f "$1.new" "$1.written"
}

find_program pacman
user_agent='pacman/7 libalpm/15'
case $1 in
  --imirror)
    IMIRROR_CHECK=yes relay_owner=$PPID
    parse_arguments "$@"
    unset_node_proxy
    generate_settings
    printf %s "$settings"
    exit 0
    ;;
  --imirror=*)
    # Write a pacman.conf for a service such as PackageKit. The file is created only if a repository uses the node.
    file=${1#*=} kept_since=$NO_OLD_COPY relay_owner=$PPID
    parse_arguments
    rm -f "$file"
    mkdir -p "${file%/*}" && generate_settings && printf %s "$settings" >"$file.$$" && mv "$file.$$" "$file"
    exit
    ;;
  --imirror-list=*)
    file=${1#*=} kept_since=$NO_OLD_COPY relay_owner=$PPID
    mkdir -p "${file%/*}" && copy_mirror_list "$file"
    exit
    ;;
esac
parse_arguments "$@"
if may_download; then
  unset_node_proxy
  if [ -d /dev/fd ] && generate_settings; then exec_with_settings "$@"; fi
fi
exec_as_caller "$program" "$@"

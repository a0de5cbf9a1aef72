
# --- The apk wrapper gives apk a copy of its repository list in which the URLs point to a node. apk has no fallback
# between mirrors, and it names cached indexes after their URLs. The wrapper therefore waits for apk to exit. The
# wrapper then runs apk again if the node has failed it, and renames the cached indexes so that apk also finds them when it
# runs without the wrapper.

# Parses apk's options to find the subcommand and the files that apk will read.
# Sets $command, $is_signed, $is_offline, $is_uncached, $root, $arch, $repositories_file, $cache, $may_downgrade.
parse_options() { # ARGUMENT…
  command='' is_signed=yes is_offline='' is_uncached='' root='' arch='' repositories_file='' cache='' may_downgrade=''
  while [ $# -gt 0 ]; do
    case $1 in
      --) break ;;
      # apk accepts abbreviated option names.
      --allow-u*) is_signed='' ;;
      --no-network | --network=no | --simulate | -s | --help | -h | --version | -V | --print-arch) is_offline=yes ;;
      # Bypass the node, because a second run would append the packages to the output of a failed run.
      --std*) is_offline=yes ;;
      # `apk fetch --url` must print the URLs of upstream.
      --ur*) is_offline=yes ;;
      --no-cache | --cache=no) is_uncached=yes ;;
      --root=*) root=${1#*=} ;;
      --arch=*) arch=${1#*=} ;;
      --cache-dir=*) cache=${1#*=} ;;
      --repositories-file=*) repositories_file=${1#*=} ;;
      --*=*) ;;
      --root | -p | --arch | --cache-dir | --repositories-file | --repository | -X | --repository-config | \
        --cache-max-age | --keys-dir | --progress-fd | --timeout | --wait | --preupgrade-depends | --uvol-manager | \
        --virtual | -t | --output | -o)
        # If the value is missing, let apk report the error.
        [ $# -gt 1 ] || { is_offline=yes && break; }
        case $1 in
          --root | -p) root=$2 ;;
          --arch) arch=$2 ;;
          --cache-dir) cache=$2 ;;
          --repositories-file) repositories_file=$2 ;;
        esac
        shift
        ;;
      -p?*) root=${1#-p} ;;
      -X?*) ;;
      --av* | -a* | -[!-]*a*) may_downgrade=yes ;;
      -*) ;;
      *) command=${command:-$1} ;;
    esac
    shift
  done
}

# Parses the options in apk 3's configuration file, one per line, and then those on the command line. Fails if the
# configuration or the repository list is a pipe, because reading a pipe here would consume apk's input.
# Reads $APK_CONFIG. Sets the variables of `parse_options`.
parse_arguments() { # ARGUMENT…
  config=${APK_CONFIG:-/etc/apk/config}
  [ -e "$config" ] || config=/lib/apk/config
  if [ -r "$config" ]; then
    is_rereadable "$config" || [ "$config" = /dev/null ] || return
    while read -r name value || [ -n "$name" ]; do
      name=${name%%#*} value=${value%%#*}
      [ -z "$name" ] || set -- "--$name${value:+=${value%"${value##*[! ]}"}}" "$@"
    done <"$config"
  fi
  parse_options "$@"
  [ "${repositories_file:-/dev/null}" = /dev/null ] || is_rereadable "$repositories_file"
}

# Succeeds if the subcommand downloads indexes or packages. With --no-cache, every subcommand that reads an index has to
# download that index.
# Reads $command, $is_offline, $is_uncached.
may_download() {
  case $is_offline$command:$is_uncached in
    add:* | fix:* | update:* | upgrade:* | fetch:* | cache:* | manifest:*) ;;
    del:yes | dot:yes | info:yes | list:yes | policy:yes | query:yes | search:yes | stats:yes | version:yes) ;;
    *) return 1 ;;
  esac
}

# --- Repository lines have the form `[v2|v3|ndx] [@TAG] URL [COMPONENT…]` or `set [-default] NAME=VALUE`

# Prints all repository lists that apk reads.
# Reads $repositories_file, $root.
print_repositories() {
  if [ -n "$repositories_file" ]; then
    cat "$repositories_file"
    return
  fi
  cat "$root/etc/apk/repositories"
  for list in "$root"/etc/apk/repositories.d/*.list "$root"/lib/apk/repositories.d/*.list; do
    case $list in
      "$root/lib/"*) [ ! -e "$root/etc/apk/repositories.d/${list##*/}" ] || continue ;;
    esac
    [ ! -e "$list" ] || { echo && cat "$list"; }
  done
} 2>/dev/null

# Generates the repository list that uses the node. A `#+` comment names each cached index with its upstream URL and its
# URL on the node, and a `#-` comment gives the reason why a repository is not cached.
# Reads $program and the variables of `parse_options`. Sets $repositories, $arch, $variables, $node.
generate_repositories() {
  [ -n "$arch" ] || read -r arch <"$root/etc/apk/arch" || arch=$("$program" --print-arch </dev/null) ||
    arch=$(uname -m | sed -e 's/^i.86$/x86/' -e 's/^armv7l$/armv7/')
  repositories='' variables=${newline}APK_ARCH=$arch$newline
  original_repositories=$(print_repositories)
  set -f
  for_each_line "$original_repositories" add_repository
  set +f
} 2>/dev/null

# Appends one line of apk's repository list to the generated list, with the URL pointed to the node if the repository
# can be cached.
# Reads $line, $is_signed. Sets $repositories, $variables, $kind, $node.
add_repository() {
  # shellcheck disable=SC2086
  set -- $line
  case $1 in
    \#*) return 0 ;;
    set) set_variable "$2" "${line%%=*}" "${line#*=}" ;;
    v[23] | ndx | @* | *://* | \$*)
      kind='' tag=''
      case $#:$1 in 1:*) ;; *:v[23] | *:ndx) kind=$1 && shift ;; esac
      case $#:$1 in 1:*) ;; *:@*) tag=$1 && shift ;; esac
      expand_variables "$1"
      repository_url=$expanded
      shift
      if map_repository "$repository_url" "$@"; then
        line="${kind:+$kind }${tag:+$tag }$at${*:+ $*}"
      else
        case $repository_url in http*) repositories="$repositories#- $repository_url: $why$newline" ;; esac
      fi
      ;;
  esac
  repositories=$repositories$line$newline
}

stale_warnings=''
# Succeeds if a repository can be fetched through a node, and then lists its indexes in the generated repository list.
# Reads $is_signed, $kind, $command, $may_downgrade.
# Sets $repositories, $stale_warnings, $at, $node, and $why if it fails.
map_repository() { # URL [COMPONENT…]
  other_repositories=$repositories at=$1
  add_indexes "$@"
  first_index=${repositories#"$other_repositories#+ "} first_index=${first_index%% *} repositories=$other_repositories
  # The URL of an index can also stand for its repository.
  base=${1%/}
  [ "$first_index" != "$base" ] || base=${base%/*}
  may_request_from_node "$base" && find_working_entry "${first_index#"$base"/}" "$base" || return
  [ "$working_kind" != direct ] || return
  at=$working_url${1#"$base"}
  add_indexes "$@"
  [ "$working_kind" = kept ] || return 0

  if [ "$command:$may_downgrade" = upgrade:yes ] ||
    ! for_each_line "${repositories#"$other_repositories"}" may_replace_index; then
    repositories=$other_repositories why='the node has only an old copy that this command cannot use'
    return 1
  fi
  stale_warnings=$stale_warnings$(print_stale_warning "$1")$newline
}

# Succeeds unless the old copy in a `#+ UPSTREAM_URL NODE_URL` line could be older than apk's cached index. The time of
# that file is only the time of its download, so the contents are compared.
# Reads $line, $cache_directory.
may_replace_index() {
  line=${line#??\ }
  for sum in sha1sum sha256sum; do
    name_index $sum "${line% *}"
    own_index=${cache_directory:-}/$name
    [ -e "$own_index" ] || continue
    [ "$(get 30 "${line##* }" | sha256sum)" != "$(sha256sum <"$own_index")" ] || continue
    kept_time=$(get 30 "${line##* }" | print_index_time) own_time=$(print_index_time <"$own_index")
    [ -n "$kept_time" ] && [ -n "$own_time" ] && [ $((0$kept_time)) -gt $((0$own_time)) ] || return
  done
} 2>/dev/null

# Prints in octal when the index on standard input was signed, which is the time in its first tar header. The format of
# apk 3 has no such time.
# Uses no variables.
print_index_time() {
  gzip -dc | head -c 147 | tail -c 11 | grep -x '[0-7]\{11\}'
}

# Substitutes each ${NAME} in TEXT, and stops at an unknown name.
# Reads $variables. Sets $expanded.
expand_variables() { # TEXT
  expanded='' unexpanded=$1
  while :; do
    case $unexpanded in *\$\{*\}*) ;; *) break ;; esac
    variable=${unexpanded#*\$\{}
    value=${variables##*"$newline${variable%%\}*}="}
    [ "$value" != "$variables" ] || break
    expanded=$expanded${unexpanded%%\$\{*}${value%%"$newline"*} unexpanded=${variable#*\}}
  done
  expanded=$expanded$unexpanded
}

# Records a variable from a `set` line in apk's repository list. `set -default` does not override an existing value.
# Sets $variables.
set_variable() { # [-default] "set … NAME" VALUE
  name=${2##*[[:space:]]}
  case $1$variables in -default*"$newline$name="*) return ;; esac
  expand_variables "$3"
  variables=$variables$name=$expanded$newline
}

# Appends a `#+ UPSTREAM_URL NODE_URL` comment to the generated repository list for each index of a repository.
# Reads $kind, $arch, $at. Sets $repositories.
add_indexes() { # URL [COMPONENT…]
  upstream_url=${1%/} node_url=${at%/}
  shift
  case $kind:$upstream_url in
    ndx:* | :*.adb | :*.tar.gz)
      repositories="$repositories#+ $upstream_url $node_url$newline"
      return
      ;;
    v3:*) index=$arch/Packages.adb ;;
    *) index=$arch/APKINDEX.tar.gz ;;
  esac
  for component in "${@:-}"; do
    expand_variables "$component"
    index_path=${expanded:+$expanded/}$index
    repositories="$repositories#+ $upstream_url/$index_path $node_url/$index_path$newline"
  done
}

# Maps a repository from the command line to the node, unless it must bypass the cache.
# Reads $is_signed. Sets $at (the URL to use), $repositories, $node.
map_extra_repository() { # URL
  kind=''
  map_repository "$1" || at=$1
}

# --- apk names a cached index after a digest of its URL: SHA-256 in apk 3, SHA-1 in earlier versions

# Succeeds if apk uses no cached indexes, or if this process can give them their names for the node. BusyBox's `test -w`
# ignores a read-only mount, so a file is created instead.
# Reads $root, $cache, $is_uncached. Sets $cache_directory.
can_rename_indexes() {
  case $cache in /*) cache_directory=$cache ;; *) cache_directory=$root/${cache:-etc/apk/cache} ;; esac
  [ -d "$cache_directory" ] || cache_directory=$root/var/cache/apk
  [ -z "$is_uncached" ] && [ -d "$cache_directory" ] || return 0
  trial_file=$(mktemp "$cache_directory/imirror.XXXXXX") && rm "$trial_file"
} 2>/dev/null

# Links each index in apk's cache to the file name that apk derives from the index's URL on the node, so that apk does
# not download the index again. Fails if an index cannot be linked.
# Reads $repositories, $cache_directory, $is_uncached. Sets $index_names to words of the form UPSTREAM_NAME:NODE_NAME,
# and $unchecked_names to the upstream names that are going to hold an unchecked old copy.
link_indexes() {
  index_names='' unchecked_names=''
  [ -n "$is_uncached" ] || for_each_line "$repositories" link_index
} 2>/dev/null

# If $line is a `#+ UPSTREAM_URL NODE_URL` comment, hard-links apk's cached index from the file name for the first URL
# to the file name for the second.
# Reads $line, $cache_directory. Sets $index_names, $unchecked_names.
link_index() {
  case $line in '#+ '*) line=${line#??\ } ;; *) return 0 ;; esac
  for sum in sha1sum sha256sum; do
    name_index $sum "${line% *}" && upstream_name=$name
    name_index $sum "${line##* }"
    index_names="$index_names $upstream_name:$name"
    set -- "$cache_directory/$upstream_name" "$cache_directory/$name"
    case ${line##* } in
      "http://$node/-/kept/"*)
        if [ ! -e "$1" ] || is_unchecked_copy "$1"; then unchecked_names="$unchecked_names $upstream_name"; fi
        ;;
    esac
    [ ! -e "$1" ] || ln -f "$1" "$2" || cp -p "$1" "$2" || { rm -f "$2"; return 1; }
  done
}

# Uses no variables.
is_unchecked_copy() { # INDEX
  [ "$(exec stat -c %Y "$1")" = $UNCHECKED_COPY_TIME ]
}

# Deletes the unchecked old copies from earlier commands. apk would use them after a failed download.
# Reads $cache_directory.
drop_unchecked_copies() {
  for file in "$cache_directory"/APKINDEX.*; do ! is_unchecked_copy "$file" || rm -f "$file"; done
} 2>/dev/null

# Sets $name to the file name under which apk caches the index at URL.
name_index() { # SUM_PROGRAM URL
  name=$(printf %s "$2" | "$1")
  name=APKINDEX.${name%"${name#????????}"}.tar.gz
}

# Renames the indexes in apk's cache back to the file names that apk derives from their upstream URLs.
# Reads $index_names, $unchecked_names, $cache_directory.
restore_indexes() {
  for pair in $index_names; do
    set -- "$cache_directory/${pair#*:}" "$cache_directory/${pair%:*}"
    # If apk did not replace the index, both names are hard links to one file. `mv` then fails or does nothing, so
    # remove the extra name.
    [ ! -e "$1" ] || mv -f "$1" "$2"
    [ ! -e "$1" ] || rm -f "$1"
  done
  for name in $unchecked_names; do touch -c -d @$UNCHECKED_COPY_TIME "$cache_directory/$name"; done
} 2>/dev/null

# --- Running apk

# Runs apk with the repositories redirected to the node. Fails without running apk if no repository uses the node.
# Reads $repositories. Sets $status, $is_interrupted.
run_with_node() { # ARGUMENT…
  previous=''
  for word; do
    shift
    case $previous:$word in
      --:*) set -- "$@" "$word" && continue ;;
      --repositories-file:*) word='' ;;
      --repository:* | -X:*) map_extra_repository "$word" && set -- "$@" "$at" ;;
      *:--repositories-file | *:--repositories-file=*) ;;
      *:--repository=*) map_extra_repository "${word#*=}" && set -- "$@" "--repository=$at" ;;
      *:-X?*) map_extra_repository "${word#-X}" && set -- "$@" "-X$at" ;;
      *) set -- "$@" "$word" ;;
    esac
    previous=$word
  done
  case $newline$repositories in *"$newline#+ "*) ;; *) return 1 ;; esac
  # In a build step, a file in /tmp would add that directory to the layer.
  list=$({ mktemp "$RUN/apk.XXXXXX" || mktemp; } 2>/dev/null) || return
  if ! { link_indexes && printf %s "$repositories" >"$list"; } 2>/dev/null; then
    restore_indexes
    rm -f "$list"
    return 1
  fi
  printf %s "$stale_warnings" >&2
  run_and_wait exec_with_server "$node" --repositories-file "$list" "$@"
  restore_indexes
  rm -f "$list"
}

# Succeeds if apk may have failed because of the node: it has gone down, or the URL of an old index lacks a package. A
# second run is safe, because apk does only the remaining work. The exception is `apk fix`, which would repeat the
# finished work too.
# Reads $status, $is_interrupted, $command, $node, $stale_warnings. Sets $why.
needs_second_run() {
  [ "$status" != 0 ] && [ -z "$is_interrupted" ] && [ "$command" != fix ] || return
  case ${stale_warnings:+old}:$command in
    old:add | old:upgrade | old:fetch | old:cache) why="apk has failed with the old copies from $node_name" ;;
    *) ! is_node "$node" && why="$node_name has stopped responding" ;;
  esac
}

user_agent=libfetch/2.0
if [ "$1" = --imirror ]; then
  program=false IMIRROR_CHECK=yes relay_owner=$PPID
  # The `--imirror` report works even if apk is not installed.
  for file in /usr/bin/apk /usr/sbin/apk /sbin/apk; do [ ! -x $file ] || is_wrapper $file || program=$file; done
  unset_node_proxy
  parse_arguments "$@" && generate_repositories && printf %s "$repositories"
  exit 0
fi
find_program apk
if parse_arguments "$@" && may_download && can_rename_indexes; then
  [ "$command:$may_downgrade" != upgrade:yes ] || drop_unchecked_copies
  unset_node_proxy
  generate_repositories
  if run_with_node "$@"; then
    needs_second_run || exit "$status"
    printf 'imirror: %s. Running apk again without the cache.\n' "$why" >&2
  fi
fi
exec_as_caller "$program" "$@"

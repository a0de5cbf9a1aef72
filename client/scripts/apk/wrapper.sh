
# --- The apk wrapper gives apk a copy of its repository list in which the URLs point to a node. apk has no fallback
# between mirrors, and it names cached indexes after their URLs. The wrapper therefore waits for apk to exit. It runs
# apk again if the node went down, and it renames the indexes so that apk also finds them without the wrapper.

# Parses apk's arguments to find the subcommand and the files that apk will read.
options() { # ARGUMENTS
  command='' unchecked='' offline='' uncached='' root='' arch='' file='' cache=''
  while [ $# -gt 0 ]; do
    case $1 in
      --) break ;;
      # apk accepts abbreviated option names.
      --allow-u*) unchecked=yes ;;
      --no-network | --network=no | --simulate | -s | --help | -h | --version | -V | --print-arch) offline=yes ;;
      --no-cache | --cache=no) uncached=yes ;;
      --root=*) root=${1#*=} ;;
      --arch=*) arch=${1#*=} ;;
      --cache-dir=*) cache=${1#*=} ;;
      --repositories-file=*) file=${1#*=} ;;
      --*=*) ;;
      --root | -p | --arch | --cache-dir | --repositories-file | --repository | -X | --repository-config | --cache-max-age | --keys-dir | \
        --progress-fd | --timeout | --wait | --preupgrade-depends | --uvol-manager | --virtual | -t | --output | -o)
        case $1 in
          --root | -p) root=$2 ;;
          --arch) arch=$2 ;;
          --cache-dir) cache=$2 ;;
          --repositories-file) file=$2 ;;
        esac
        [ $# -gt 1 ] || break
        shift
        ;;
      -p?*) root=${1#-p} ;;
      -*) ;;
      *) command=${command:-$1} ;;
    esac
    shift
  done
}

# Parses the options in apk 3's configuration file, one per line, and then those on the command line.
all_options() { # ARGUMENTS
  settings=${APK_CONFIG:-/etc/apk/config}
  [ -e "$settings" ] || settings=/lib/apk/config
  [ ! -r "$settings" ] || while read -r name value || [ -n "$name" ]; do
    name=${name%%#*} value=${value%%#*}
    [ -z "$name" ] || set -- "--$name${value:+=${value%"${value##*[! ]}"}}" "$@"
  done <"$settings"
  options "$@"
}

# Succeeds if the subcommand downloads indexes or packages. Without a cache, every subcommand that reads an index
# downloads it.
fetches() {
  case $offline$command:$uncached in
    add:* | fix:* | update:* | upgrade:* | fetch:* | cache:* | manifest:*) ;;
    del:yes | dot:yes | info:yes | list:yes | policy:yes | query:yes | search:yes | stats:yes | version:yes) ;;
    *) return 1 ;;
  esac
}

# --- Repository lines have the form `[v2|v3|ndx] [@TAG] URL [COMPONENT…]` or `set [-default] NAME=VALUE`

read_repositories() {
  if [ -n "$file" ]; then
    cat "$file"
    return
  fi
  cat "$root/etc/apk/repositories"
  for list in "$root"/etc/apk/repositories.d/*.list "$root"/lib/apk/repositories.d/*.list; do
    case $list in
      "$root/lib/"*) [ ! -e "$root/etc/apk/repositories.d/${list##*/}" ] || continue ;;
    esac
    echo
    cat "$list"
  done
} 2>/dev/null

newline='
'
# Substitutes each ${NAME} in TEXT and stores the result in $expanded.
expand() { # TEXT
  expanded=$1
  while :; do
    case $expanded in *\$\{*\}*) ;; *) return ;; esac
    variable=${expanded#*\$\{}
    variable=${variable%%\}*}
    value=${variables##*"$newline$variable="}
    [ "$value" != "$variables" ] || return
    expanded=${expanded%%\$\{*}${value%%"$newline"*}${expanded#*\$\{*\}}
  done
}

put_node_in_front() {
  variables=${newline}APK_ARCH=$arch$newline
  set -f
  while IFS= read -r line || [ -n "$line" ]; do
    # shellcheck disable=SC2086
    set -- $line
    case $1 in
      \#*) ;;
      set) remember "$2" "${line%%=*}" "${line#*=}" ;;
      v[23] | ndx | @* | *://* | \$*)
        kind='' tag=''
        case $1 in v[23] | ndx) kind=$1 && shift ;; esac
        case $1 in @*) tag=$1 && shift ;; esac
        expand "$1"
        if is_for_node "$expanded" "$signed"; then
          shift
          line="${kind:+$kind }${tag:+$tag }$at${*:+ $*}"
          indexes "$expanded" "$at" "$@"
        else
          case $expanded in http*) printf '#- %s: %s\n' "$expanded" "$why" ;; esac
        fi
        ;;
    esac
    printf '%s\n' "$line"
  done
}

# Records a variable. A default does not override an existing value.
remember() { # [-default] "set … NAME" VALUE
  name=${2##*[[:space:]]}
  case $1$variables in -default*"$newline$name="*) return ;; esac
  expand "$3"
  variables=$variables$name=$expanded$newline
}

# Prints a `#+` comment for each index, with its upstream URL and its URL on the node.
indexes() { # URL NODE_URL [COMPONENT…]
  own=${1%/} there=${2%/}
  shift 2
  case $kind:$own in
    ndx:* | :*.adb | :*.tar.gz)
      printf '#+ %s %s\n' "$own" "$there"
      return
      ;;
    v3:*) index=$arch/Packages.adb ;;
    *) index=$arch/APKINDEX.tar.gz ;;
  esac
  for component in "${@:-}"; do
    expand "$component"
    printf '#+ %s %s\n' "$own/${expanded:+$expanded/}$index" "$there/${expanded:+$expanded/}$index"
  done
}

with_node() {
  signed=yes
  [ -z "$unchecked" ] || signed=''
  [ -n "$arch" ] || read -r arch <"$root/etc/apk/arch" || arch=$("$program" --print-arch) ||
    arch=$(uname -m | sed -e 's/^i.86$/x86/' -e 's/^armv7l$/armv7/')
  read_repositories | put_node_in_front
} 2>/dev/null

# --- apk names a cached index after a digest of its URL: SHA-256 in apk 3, SHA-1 in earlier versions

# Makes indexes cached under the upstream URL available under the node's URL. With `back`, moves them the other way.
share_indexes() { # [back]
  folder=$root/${cache:-etc/apk/cache}
  [ -n "$cache" ] || [ -d "$folder" ] || folder=$root/var/cache/apk
  sed -n 's/^#+ //p' "$work/repositories" | while read -r own there; do
    for sum in sha1sum sha256sum; do
      own_name=$folder/APKINDEX.$(printf %s "$own" | $sum | cut -c 1-8).tar.gz
      there_name=$folder/APKINDEX.$(printf %s "$there" | $sum | cut -c 1-8).tar.gz
      if [ -z "$1" ]; then
        share "$own_name" "$there_name"
      else
        share "$there_name" "$own_name"
        rm -f "$there_name"
      fi
    done
  done
} 2>/dev/null

# Atomically replaces TARGET with a hard link to SOURCE, or with a copy.
share() { # SOURCE TARGET
  [ -e "$1" ] || return
  { ln "$1" "$2.imirror" || cp -p "$1" "$2.imirror"; } && mv -f "$2.imirror" "$2"
  rm -f "$2.imirror"
}

# --- Running apk

# Runs apk with the repositories redirected to the node.
run() { # ARGUMENTS
  count=$#
  while [ "$count" -gt 0 ]; do
    word=$1
    shift
    count=$((count - 1))
    case $word in
      --repositories-file)
        shift
        count=$((count - 1))
        continue
        ;;
      --repositories-file=*) continue ;;
      --repository=* | -X?*)
        url=${word#--repository=}
        url=${url#-X}
        word=${word%"$url"}$(additional "$url")
        ;;
      --repository | -X)
        set -- "$@" "$word"
        word=$(additional "$1")
        shift
        count=$((count - 1))
        ;;
    esac
    set -- "$@" "$word"
  done
  share_indexes ''
  run_and_wait apk_by_node "$@"
  share_indexes back
}

apk_by_node() { # ARGUMENTS
  bypass_proxy
  exec "$program" --repositories-file "$work/repositories" "$@"
}

# Prints the node's URL for a repository given on the command line, or the original URL if it must bypass the cache.
additional() { # URL
  if is_for_node "$1" "$signed"; then
    kind=''
    # `indexes` appends only comments, so this does not add a repository to the list.
    indexes "$1" "$at" >>"$work/repositories"
    printf '%s\n' "$at"
  else
    printf '%s\n' "$1"
  fi
}

# Succeeds unless apk should be run again without the node. A second run is safe, because apk does only the remaining
# work. The exception is `fix`, which would repeat it.
is_done() {
  [ "$status" = 0 ] || [ -n "$stopped" ] || [ "$command" = fix ] || is_node "$node"
}

if [ "$1" = --imirror ]; then
  program=apk IMIRROR_CHECK=yes
  all_options "$@"
  find_node && with_node
  exit 0
fi
find_program apk
all_options "$@"
if fetches && find_node && work=$(mktemp -d); then
  with_node >"$work/repositories"
  run "$@"
  rm -rf "$work"
  ! is_done || exit "$status"
  printf 'imirror: %s has stopped responding. Running apk again without the cache.\n' "$node" >&2
fi
exec "$program" "$@"


# --- Writes copies of all .repo files that point to a node, for programs that use dnf 4's library and run no hooks. The
# arguments are:
#   PID                for microdnf: print the directories of the copies, or fail if no node responds
#   --service FILE     for PackageKit, at startup and after every change: write a dnf.conf that uses the copies
#   --write-back FILE  only write PackageKit's changes back to the original files
# The copies for a PID are removed by a later run, after that process has exited. Each copy is stored under
# $here/repos.d with the path of its original. $here/written holds each copy as it was generated, to detect changes.
newline='
'

# Prints the sed commands that point each cacheable repository to the node. libdnf tries the servers from `mirrorlist`
# first, then `metalink`, then `baseurl`.
edits() {
  read_repositories >"$here/read" && variables >"$here/variables" && mkdir -p "$here/lists" || return
  sed -e 's/^\(enabled\|gpgcheck\|repo_gpgcheck\)=\([1yYtT]\|[oO][nN]\).*/\1=1/' -f "$here/variables" "$here/read" | "$HERE/dnf-repositories" |
    sed -n 's/^\([^ ]*\) baseurl /\1 /p' | while read -r id urls; do
    head="^\\[$(literally "$id")\\]"
    section="/$head/,/^\\[/"
    places=$(sed -n "$section{/^\\(baseurl\\|metalink\\|mirrorlist\\)=/p;}" "$here/read")
    url=$(with_variables "${urls%%,*}" "$places")
    case $newline$places in
      *"${newline}metalink="*)
        # Keep the metalink, which contains the metadata checksum. The generated list is named after a digest, because
        # libdnf would treat a path that contains `metalink` as a metalink.
        list=$here/lists/$(printf %s "$id" | sha256sum | cut -c 1-16)
        printf '%s\n' "$url" >"$list" || continue
        printf '%ss/^mirrorlist/#&/\ns/%s.*/&\\nmirrorlist=%s/\n' "$section" "$head" "$(literally "file://$list")"
        ;;
      *"${newline}mirrorlist="*)
        printf '%ss/^\\(baseurl\\|mirrorlist\\)/#&/\ns/%s.*/&\\nbaseurl=%s/\n' "$section" "$head" "$(literally "$url${urls#"${urls%%,*}"}")"
        ;;
      *) printf '%ss/^baseurl[[:space:]]*=[[:space:]]*/baseurl=%s /\n' "$section" "$(literally "$url")" ;;
    esac
  done
}

# Prints a node URL with variables such as $releasever unexpanded, because PackageKit reads the same files with the next
# $releasever during a system upgrade.
# The second argument holds the repository's URLs as they appear in its file.
with_variables() { # NODE_URL "KEY=URL…"
  set -f
  node=${1#http://}
  node=${node%%/*}
  for place in $(printf '%s\n' "$2" | sed -e 's/^[a-z]*=//' -e '/[?]/!s/,/ /g'); do
    for locate in at_node list_at_node; do
      if "$locate" "$place" && [ "$(printf '%s\n' "$at" | sed -f "$here/variables")" = "$1" ]; then
        printf '%s\n' "$at"
        return
      fi
    done
  done
  printf '%s\n' "$1"
}

# Escapes TEXT for use in a sed command.
literally() { # TEXT
  printf '%s\n' "$1" | sed 's/[].*\/[\&]/\\&/g'
}

# Writes only the copies that have changed, because PackageKit reloads all repositories after every write.
write_copies() {
  for folder in $(folders); do mkdir -p "$here/repos.d$folder" "$here/written$folder" || return; done
  originals >"$here/originals" || return
  while IFS= read -r file; do
    sed -f "$here/edits" "$file" >"$here/new" || return
    [ ! -e "$here/repos.d$file" ] || ! is_same "$here/new" "$here/written$file" || continue
    # Skip a copy that PackageKit has just changed. That change must be written back first.
    is_same "$here/repos.d$file" "$here/written$file" || continue
    # Replace the copy before its reference. After an interruption, an old copy would otherwise look like a change by
    # PackageKit and revert the original.
    cp "$here/new" "$here/twin" && mv -f "$here/new" "$here/repos.d$file" && mv -f "$here/twin" "$here/written$file" || return
  done <"$here/originals"
  copied | grep -vxF -f "$here/originals" | while IFS= read -r file; do rm -f "$here/repos.d$file" "$here/written$file"; done
}

# Prints the paths of the original files that have a copy.
copied() {
  find "$here/written" -name '*.repo' 2>/dev/null | sed "s,^$here/written,,"
}

copies_folders() {
  # shellcheck disable=SC2046
  printf "$here/repos.d%s\\n" $(folders) | tr '\n' , | sed 's/,$//'
}

# --- Synchronising the copies while PackageKit runs

# systemd misses changes that happen while this script runs, so repeat until nothing changes, up to five times.
follow() {
  for _ in 1 2 3 4 5; do
    write_changes_back
    state=$(originals | while IFS= read -r file; do cat "$file"; done)
    if [ -n "$node" ]; then edits; fi >"$here/edits"
    write_copies || return
    is_settled && return
  done
}

is_settled() {
  [ "$state" = "$(originals | while IFS= read -r file; do cat "$file"; done)" ] &&
    copied | while IFS= read -r file; do is_same "$here/repos.d$file" "$here/written$file" || exit; done
}

case ${1:-} in
  --service)
    here=${2%/*}
    # If no node responds, PackageKit starts with the original files. If it is already running, its copies must still be
    # updated.
    rm -f "$2"
    find_node || [ -d "$here/repos.d" ] || exit
    # The .repo files may contain passwords.
    mkdir -p "$here" && chmod 700 "$here" && follow && [ -n "$node" ] || exit
    { printf '[main]\nreposdir=%s\n' "$(copies_folders)" && sed '/^reposdir[[:space:]]*=/d' /etc/dnf/dnf.conf; } >"$2"
    ;;
  --write-back)
    here=${2%/*}
    write_changes_back
    ;;
  *)
    case ${1:-} in '' | *[!0-9]*) set -- $$ ;; esac
    here=$RUN/dnf.$1
    for old in "$RUN"/dnf.*; do [ -e "/proc/${old##*.}" ] || rm -rf "$old"; done
    rm -rf "$here"
    mkdir -p "$here" 2>/dev/null && chmod 700 "$here" || exit
    if find_node || [ -n "${IMIRROR_CHECK:-}" ]; then edits >"$here/edits" && write_copies; else false; fi || exit
    [ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2
    copies_folders
    ;;
esac

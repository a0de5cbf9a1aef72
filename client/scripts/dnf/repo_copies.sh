
# --- Copies all .repo files and points the copies to a node. This is for programs that use dnf 4's library and run no
# hooks. The arguments are:
#   PID                for microdnf: print the directories of the copies, and fail if no repository uses a node
#   --service FILE     for PackageKit, at startup and after every change: write a dnf.conf that uses the copies
#   --write-back FILE  only write PackageKit's changes back to the original files
# The copies for a PID are removed by a later run, after that process has exited. Each copy is stored under
# $work/repos.d with the path of its original. $work/written holds a second copy of each generated file, against which
# PackageKit's changes are detected.

# Prints the sed commands that point each cacheable repository to the node. libdnf tries the servers from `mirrorlist`
# first, then `metalink`, then `baseurl`.
# Reads $work, $sets_no_proxy, $is_service, $relay_owner.
print_edits() {
  print_repositories >"$work/read" && print_variable_edits >"$work/variables" && mkdir -p "$work/lists" || return
  sed -e 's/^\(enabled\|gpgcheck\|repo_gpgcheck\|countme\)=\([1yYtT]\|[oO][nN]\).*/\1=1/' \
    -e "1i sets_no_proxy=${sets_no_proxy:-}" -e "1i is_service=${is_service:-}" -f "$work/variables" "$work/read" |
    "$HERE/dnf-repositories" '' '' "$relay_owner" | while read -r id key urls; do
    case $key:$urls in
      baseurl:*) ;;
      no_proxy:*) printf 'no_proxy=%s\n' "$urls" >"$work/variable"; continue ;;
      # PackageKit runs for days, so a copy of the list would become stale. Take only its URLs.
      *:file://*) urls=$(print_mirrors "$(cat "${urls#file://}")" | uniq | tr '\n' ,) urls=${urls%,} ;;
      *) continue ;;
    esac
    head="^\\[$(escape_for_sed "$id")\\]"
    section="/$head/,/^\\[/"
    places=$(sed -n "$section{/^\\(baseurl\\|metalink\\|mirrorlist\\)=/p;}" "$work/read")
    # Record the node, so that its URLs are never written back to the original files. That needs it as the first URL.
    ! printf '%s\n' "$places" | sed -f "$work/variables" | grep -qF -e "${urls%%,*}" || continue
    address=${urls#http://} address=${address%%/*}
    grep -qsxF -e "$address" "$work/nodes" || printf '%s\n' "$address" >>"$work/nodes"
    url=$(print_with_variables "$urls" "$places")
    case $newline$places in
      *"${newline}metalink="*)
        # Keep the metalink, which contains the metadata checksum. The generated mirror list is named after a hash of
        # the repository ID, because libdnf would treat a path that contains `metalink` as a metalink.
        list=$work/lists/$(printf %s "$id" | sha256sum | cut -c 1-16)
        # librepo reads that list, and expands only plain variables.
        url=${url%%,*}
        case $url in *\{*:[+-]*) url=${urls%%,*} ;; esac
        printf '%s\n' "$url" >"$list" || continue
        printf '%ss/^mirrorlist/#&/\ns/%s.*/&\\nmirrorlist=%s/\n' "$section" "$head" \
          "$(escape_for_sed "file://$list")"
        ;;
      *"${newline}mirrorlist="*)
        printf '%ss/^\\(baseurl\\|mirrorlist\\)/#&/\ns/%s.*/&\\nbaseurl=%s/\n' "$section" "$head" \
          "$(escape_for_sed "$url")"
        ;;
      *) printf '%ss/^baseurl[[:space:]]*=[[:space:]]*/baseurl=%s /\n' "$section" "$(escape_for_sed "$url")" ;;
    esac
  done
}

# Prints the translated URLs with variables such as $releasever unexpanded, because PackageKit reads the same files with
# the next $releasever during a system upgrade. The second argument holds the repository's URLs as they appear in its
# file.
# Reads $work. Sets $node, $at.
print_with_variables() { # "URL,…" "KEY=URL…"
  set -f
  node=${1#http://} node=${node%%/*} replacements=''
  for place in $(printf '%s\n' "$2" | sed -e '/[$]/!d' -e 's/^[a-z]*=//' -e '/[?]/!s/,/ /g'); do
    for locate in : at_node list_at_node; do
      at=$place
      "$locate" "$place" || continue
      at=${at#"http://$node"} expanded=$(printf '%s\n' "$at" | sed -f "$work/variables")
      pattern="$(escape_for_sed "$expanded")\\([,/?&]\\|\$\\)"
      replacements="${replacements}s/$pattern/$(escape_for_sed "$at")\\1/g$newline"
    done
  done
  printf '%s\n' "$1" | sed -e "$replacements"
}

# Escapes TEXT for use in a sed command.
# Uses no variables.
escape_for_sed() { # TEXT
  printf '%s\n' "$1" | sed 's/[].*\/[\&]/\\&/g'
}

# Writes the copies of the .repo files. Unchanged copies are not rewritten, because PackageKit reloads all repositories
# after every write.
# Reads $work.
write_copies() {
  for directory in $(print_repo_directories); do
    mkdir -p "$work/repos.d$directory" "$work/written$directory" || return
  done
  print_originals >"$work/originals" || return
  while IFS= read -r file; do
    sed -f "$work/edits" "$file" >"$work/new" || return
    [ ! -e "$work/repos.d$file" ] || ! is_same "$work/new" "$work/written$file" || continue
    # Skip a copy that PackageKit has just changed. That change must be written back first.
    is_same "$work/repos.d$file" "$work/written$file" || continue
    # Replace PackageKit's copy before the comparison copy in $work/written. In the other order, an interruption would
    # leave an old copy that looks like a change by PackageKit, and its content would be written back to the original.
    cp "$work/new" "$work/twin" && mv -f "$work/new" "$work/repos.d$file" &&
      mv -f "$work/twin" "$work/written$file" || return
  done <"$work/originals"
  print_copied | grep -vxF -f "$work/originals" |
    while IFS= read -r file; do rm -f "$work/repos.d$file" "$work/written$file"; done
}

# Prints the paths of the original .repo files that have a copy.
# Reads $work.
print_copied() {
  print_files_named '*.repo' "$work/written" | sed "s,^$work/written,,"
}

# Prints the directories that hold the copied .repo files, separated by commas.
# Reads $work.
print_copy_directories() {
  # shellcheck disable=SC2046
  printf "$work/repos.d%s\\n" $(print_repo_directories) | tr '\n' , | sed 's/,$//'
}

# --- Synchronising the copies while PackageKit runs

# Synchronises the original .repo files and PackageKit's copies in both directions. The systemd path unit misses changes
# that happen while this script runs, so repeat until nothing changes, up to five times.
# Reads $work, $node. Sets $state.
synchronise() {
  for _ in 1 2 3 4 5; do
    write_changes_back
    state=$(print_originals | while IFS= read -r file; do cat "$file"; done)
    if [ -n "$node" ]; then print_edits; fi >"$work/edits"
    write_copies || return
    is_settled && return
  done
}

# Succeeds if neither the original .repo files nor PackageKit's copies changed during the last pass of `synchronise`.
# Reads $work, $state.
is_settled() {
  [ "$state" = "$(print_originals | while IFS= read -r file; do cat "$file"; done)" ] &&
    print_copied | while IFS= read -r file; do is_same "$work/repos.d$file" "$work/written$file" || exit; done
}

# Succeeds if PackageKit uses dnf 4's library. A release upgrade can replace that backend with one for libdnf5, which
# runs dnf5's hook.
# Uses no variables.
has_dnf4_backend() {
  backends=$(printf '%s ' /usr/lib*/packagekit-backend/*.so /usr/lib/*/packagekit-backend/*.so)
  case $backends in *_dnf5.so*) return 1 ;; *_dnf.so*) ;; *) return 1 ;; esac
}

# Succeeds if the distribution has moved its repositories to dnf5's directory. The copies would hide them.
# Uses no variables.
has_moved_repositories() {
  set -- /usr/share/dnf5/repos.d/*.repo
  [ -e "$1" ]
}

case ${1:-} in
  --service)
    work=${2%/*} is_service=yes relay_owner=$PPID
    # If no node responds, PackageKit starts with the original files. If PackageKit is already running, its copies must
    # still be updated.
    rm -f "$2"
    has_dnf4_backend && ! has_moved_repositories || exit
    find_node || [ -d "$work/repos.d" ] || exit
    # The .repo files may contain passwords.
    mkdir -p "$work" && chmod 700 "$work" && synchronise && [ -n "$node" ] || exit
    {
      printf '[main]\nreposdir=%s\n' "$(print_copy_directories)" && sed '/^reposdir[[:space:]]*=/d' /etc/dnf/dnf.conf
    } >"$2"
    ;;
  --write-back)
    work=${2%/*}
    write_changes_back
    ;;
  *)
    [ -n "${IMIRROR_CHECK:-}" ] || ! has_moved_repositories || exit
    case ${1:-} in '' | *[!0-9]*) set -- $$ ;; esac
    # The microdnf wrapper exports the line in $work/variable.
    work=$RUN/dnf.$1 sets_no_proxy=yes relay_owner=$1
    for old in "$RUN"/dnf.*; do [ -e "/proc/${old##*.}" ] || rm -rf "$old"; done
    rm -rf "$work"
    mkdir -p "$work" 2>/dev/null && chmod 700 "$work" || exit
    print_edits >"$work/edits" && write_copies || exit
    print_copy_directories
    if [ -n "${IMIRROR_CHECK:-}" ]; then printf '\nimirror: done\n' >&2; else [ -s "$work/edits" ]; fi
    ;;
esac

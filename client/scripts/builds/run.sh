
# --- Runs a package manager with its hook in a build step, and then deletes the hook's files from dnf's cache, which
# becomes part of the image. The arguments are the program's path and its arguments.

program=$1
shift
caches=$RUN/step-directories

# Succeeds if DIRECTORY is on a cache mount, which is not part of the image, and which another build may be using.
# Uses no variables.
is_mounted() { # DIRECTORY
  while read -r _ mount_point _; do
    case $1/ in "$mount_point"/*) return 0 ;; esac
  done </proc/self/mounts
  return 1
}

# Runs COMMAND with each cache directory that the hook has used, unless it is a cache mount.
# Reads $caches. Sets $cache.
for_each_cache() { # COMMAND…
  sort -u "$caches" | while IFS= read -r cache; do
    if [ -d "$cache" ] && ! is_mounted "$cache"; then "$@" "$cache"; fi
  done
} >/dev/null 2>&1 </dev/null

# Replaces each of the hook's links in dnf5's cache with a directory of links, in which only `packages` is real. dnf5
# records the real path of each download, and deletes the file and the record only if it has installed it by that path.
# Renaming the whole directory instead would copy the metadata into each layer of the image.
# Uses no variables.
unfold_links() { # CACHE
  for link in "$1"/*-????????????????; do
    target=$(readlink "$link") || continue
    [ "${link%-*}" = "$1/${target%-*}" ] || continue
    rm "$link" && mkdir "$link" && ln -s "$target" "$link/.imirror"
    mv "$1/$target/packages" "$link/"
    for entry in "$1/$target"/*; do [ ! -e "$entry" ] || ln -s "$entry" "$link/"; done
    sed -i "s|/$target/|/${link##*/}/|g" "$1/temporary_files.toml"
  done
}

# Reverts `unfold_links`, and keeps what dnf5 has changed.
# Uses no variables.
fold_links() { # CACHE
  for link in "$1"/*-????????????????; do
    target=$(readlink "$link/.imirror") || continue
    for entry in "$1/$target"/*; do [ -h "$link/${entry##*/}" ] || rm -rf "$entry"; done
    for entry in "$link"/*; do [ -h "$entry" ] || mv "$entry" "$1/$target/"; done
    rm -rf "$link"
    sed -i "s|/${link##*/}/|/$target/|g" "$1/temporary_files.toml"
  done
}

# Deletes what the hook has added to a cache directory.
# Uses no variables.
clean_cache() { # CACHE
  "$HERE/dnf-cache" --restore-lists "$1"
  for file in "$1"/imirror-*; do dnf_remove_result "$file"; done
}

# Runs dnf5 with options that point its repositories to the node.
# Reads $program. Sets $status.
run_dnf5() { # ARGUMENT…
  ! is_mounted /var/cache/libdnf5 || "$HERE/dnf-cache" --delete-installed /var/cache/libdnf5 </dev/null 2>/dev/null
  # The query for the settings must not write to the image's log.
  find_dnf5_options "$@" "--setopt=logdir=$RUN"
  for_each_cache unfold_links
  run_and_wait exec_dnf5 "$@"
  for_each_cache fold_links
  sort -u "$caches" | while IFS= read -r cache; do "$HERE/dnf-cache" --after-loading "$cache"; done
}

# A step may have replaced its package manager with a script, which must get the original arguments.
{ mkdir -p "$RUN" && true >>"$caches" && start=$(head -c 128 "$program" | tr '\0' '\n' | sed q); } 2>/dev/null
case $(readlink -f "$program"):${start:-} in
  */apk:?ELF*) exec_as_caller "$HERE/apk" "$@" ;;
  /usr/bin/dnf5:?ELF*) run_dnf5 "$@" ;;
  /usr/bin/microdnf:?ELF*) run_and_wait exec_as_caller "$HERE/microdnf" "$@" ;;
  */dnf-3:'#!'*/*python* | */dnf4:'#!'*/*python*)
    # shellcheck disable=SC2086 # The interpreter can have an option.
    run_and_wait exec_as_caller ${start#??} "$HERE/dnf4-launcher" "$program" "$@"
    ;;
  *) exec_as_caller "$program" "$@" ;;
esac
for_each_cache clean_cache
[ "$status" = 0 ] || exit "$status"

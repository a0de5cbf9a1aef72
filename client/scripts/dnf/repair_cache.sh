
# --- Repairs the side effects of the hook in dnf's cache. The arguments are a subcommand and dnf's cache directory.

# dnf5 records each downloaded package in this file, and deletes it after the installation unless `keepcache` is set.
# It records the real path but searches for the path with the symbolic link that `dnf-repositories` has created.
downloads=$2/temporary_files.toml

# Warns of each old copy that dnf has just loaded. That repository's file from `link_cache_directory` stays, with `-` as
# its run, so that the next run expires the metadata.
# Sets $node.
report_old_copies() { # CACHE
  for file in "$1"/imirror-*; do
    case $file in *.list | *.list.* | *.solv | *.solvx) continue ;; esac
    if [ ! -f "$file" ] || ! read -r node run directory <"$file" || [ "${run:--}" = - ]; then continue; fi
    if copies=$(print_old_copies "$run") && [ -z "$copies" ]; then
      true >"$file"
    else
      printf '%s\n' "$node - $directory" >"$file"
      [ -z "$copies" ] || print_stale_warning "repository ${file#"$1"/imirror-}" >&3
    fi
  done
} 3>&2 2>/dev/null

[ "$1" != --after-loading ] || report_old_copies "$2"
case $1 in
  --restore-lists | --after-loading)
    # dnf saves each mirror list with the metadata, and prints package URLs with the first mirror of the saved list.
    grep -l -e '^# imirror$' -e '<!-- imirror -->' "$2"/*/mirrorlist "$2"/*/metalink.xml | while IFS= read -r file; do
      sed -i -e '/^# imirror$/{N;d;}' -e '/<resources[^>]*>$/{N;N;s/\n.*<!-- imirror -->\n//;}' "$file"
    done
    ;;
  --record-links)
    # Before a transaction, record both paths. dnf5 removes only one of them, so first drop those of deleted files.
    grep -o '"/[^"]*"' "$downloads" | tr -d '"' | while IFS= read -r file; do
      [ -e "$file" ] || printf 's|^ *"%s",$||\n' "$file"
    done | sed -i -f - "$downloads"
    for link in "$2"/*-????????????????; do
      [ ! -h "$link" ] || sed -i "s|\(\"[^\"]*\)/$(readlink "$link")/\([^\"]*\"\)|&, \1/${link##*/}/\2|g" "$downloads"
    done
    ;;
  --delete-installed)
    # Without the `actions` plugin, nothing runs before a transaction, so the next run deletes the packages.
    grep -o "$2/[^\"]*/packages/[^\"]*\.rpm" "$downloads" | while IFS= read -r file; do
      package=${file##*/}
      if [ -f "$file" ] && rpm -q --quiet "${package%.rpm}"; then rm -f "$file"; fi
    done
    ;;
esac 2>/dev/null || :

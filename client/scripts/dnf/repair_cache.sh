
# --- Repairs the side effects of the hook in dnf's cache. The arguments are a subcommand and dnf's cache directory.

# dnf5 records each downloaded package in this file, and deletes it after the installation unless `keepcache` is set.
# It records the real path but searches for the path with the symbolic link that `dnf-repositories` has created.
downloads=$2/temporary_files.toml

# An address at which nothing can listen.
NO_RELAY=127.0.0.1:0
has_new_relay=''

# Runs COMMAND for each file from `link_cache_directory` that is not empty.
# Reads the variables of `replace_relays`.
# Sets $file, $node, $run, $directory, $own_metadata, $run_node.
for_each_run() { # CACHE COMMAND
  for file in "$1"/imirror-*; do
    case $file in *.list | *.list.* | *.solv | *.solvx) continue ;; esac
    [ -f "$file" ] || continue
    read -r node run directory own_metadata run_node <"$file" || continue
    [ -z "$has_new_relay" ] || if [ "$run_node" = "$node_name" ]; then node=$new_relay; else node=$NO_RELAY; fi
    "$2"
  done
}

# Reads $node, $run. Sets $report_urls, and $empty_reports to the statuses of as many empty reports.
add_report_url() {
  [ "${run:--}" != - ] || return 0
  report_urls=${report_urls}http://$node/-/run/$run$newline empty_reports=${empty_reports}204
}

# Warns if dnf has just loaded an old copy. The repository's file then stays, with `-` as its run, so that the next run
# expires the metadata.
# Reads $statuses, $empty_reports and the variables of `for_each_run`.
examine_run() {
  [ "${run:--}" != - ] || return 0
  if [ "$statuses" = "$empty_reports" ] || { copies=$(print_old_copies "$run") && [ -z "$copies" ]; }; then
    true >"$file"
  else
    printf '%s\n' "$node - $directory ${copies:+$own_metadata}" >"$file"
    [ -z "$copies" ] || print_stale_warning "repository ${file##*/imirror-}" >&3
  fi
}

# Makes the metadata of a run look expired. A user's dnf5 starts from root's metadata, and does not read root's files.
# An unchecked old copy serves only the command that has warned of it. `dnf -C check-update` would otherwise succeed on
# a machine that has never had current metadata.
# Reads the variables of `for_each_run`.
age_metadata() {
  touch -c -d '1 month ago' "${file%/*}/$directory"/repodata/*primary*
  [ "$own_metadata" = none ] || return 0
  rm -f "${file%/*}/$directory/$REPOMD"
  printf '%s\n' "$node - $directory" >"$file"
} 2>/dev/null

# Like `examine_run` and `age_metadata`, before a command that uses only the cache. dnf calls no hook after a failed load.
# The file stays, because its run may still be loading, and the next run must expire its metadata in any case.
# Reads $statuses, $empty_reports and the variables of `for_each_run`.
examine_unfinished_run() {
  [ "${run:--}" != - ] && [ "$statuses" != "$empty_reports" ] || return 0
  if [ "$statuses" != "${statuses%000}" ] || ! copies=$(print_old_copies "$run"); then
    echo "imirror: warning: ${run_node:-the node} does not respond, so the metadata of ${file##*/imirror-} may be an old copy." >&3
  elif [ -n "$copies" ]; then
    print_stale_warning "repository ${file##*/imirror-}" >&3
    [ "$own_metadata" != none ] || rm -f "${file%/*}/$directory/$REPOMD"
  fi
}

# Starts a relay for the unfinished runs of earlier commands, whose relays have ended. Only the node of a run has its report.
# Sets $has_new_relay, $new_relay, $node_name.
replace_relays() { # CACHE
  report_urls=''
  for_each_run "$1" add_report_url
  [ -n "$report_urls" ] && [ -e "$HERE/site" ] || return 0
  find_node || node_name=none
  has_new_relay=yes new_relay=$node
} 2>/dev/null

# Examines the runs of all repositories with COMMAND. One process normally shows that all their reports are empty.
# Sets the variables of `for_each_run`.
report_old_copies() { # CACHE COMMAND
  report_urls='' empty_reports=''
  for_each_run "$1" add_report_url
  [ -n "$report_urls" ] || return 0
  statuses=$(split_lines "$report_urls" exec_curl --noproxy '*' --fail-early -m 2 -w '%{http_code}')
  for_each_run "$1" "$2"
} 3>&2 2>/dev/null

if [ "$1" = --before-cache-only ]; then
  replace_relays "$2"
  report_old_copies "$2" examine_unfinished_run
fi
# dnf5 adds its `cacheonly` setting. A command that has downloaded nothing must not examine the run of another.
if [ "$1" = --after-loading ] && [ "${3:-none}" = none ]; then
  report_old_copies "$2" examine_run
  for_each_run "$2" age_metadata
fi
case $1 in
  --restore-lists | --after-loading)
    # dnf saves each mirror list with the metadata, and prints package URLs with the first mirror of the saved list.
    lists=$(exec grep -l -e '^# imirror$' -e '<!-- imirror -->' "$2"/*/mirrorlist "$2"/*/metalink.xml)
    [ -z "$lists" ] ||
      split_lines "$lists" sed -i -e '/^# imirror$/{N;d;}' -e '/<resources[^>]*>$/{N;N;s/\n.*<!-- imirror -->\n//;}'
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

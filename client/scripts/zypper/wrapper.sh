
# --- The zypper wrapper's arguments and main program

# Parses zypper's arguments.
# Sets $command, $has_operands, $root, $release, $skips_signatures, $skips_refresh, $refreshes_services, $is_forced, and
# $needs_originals if zypper must read the original .repo files instead of copies.
parse_arguments() { # ARGUMENT…
  command='' has_operands='' root='' release='' skips_signatures='' skips_refresh='' needs_originals=''
  refreshes_services='' is_forced=''
  while [ $# -gt 0 ]; do
    case $command$1 in
      --releasever=*) release=${1#*=} ;;
      --releasever) release=$2 ;;
      --no-refresh) skips_refresh=yes ;;
      --installroot=*) has_no_settings "${1#*=}" || needs_originals=yes ;;
      --installroot) has_no_settings "$2" || needs_originals=yes ;;
      --root=*) root=${1#*=} ;;
      --root | -R)
        root=$2
        [ $# = 1 ] || shift
        ;;
      -R*) root=${1#-R} ;;
      --reposd-dir* | -D* | --no-remote | --disable-* | --help | -h | --version | -V) needs_originals=yes ;;
      --config | -c | --userdata | --table-style | -s | --cache-dir | -C | --raw-cache-dir | --solv-cache-dir | \
        --pkg-cache-dir | --plus-repo | -p | --plus-content)
        [ $# -gt 1 ] || return
        shift
        ;;
      # zypper accepts abbreviated option names.
      *--no-g* | *--allow-u*) skips_signatures=yes ;;
      -*) ;;
      *) has_operands=$command command=${command:-$1} ;;
    esac
    case $command:$1 in ref*:--se* | ref*:-s* | ref*:-[!-]*s*) refreshes_services=yes skips_refresh='' ;; esac
    case $command:$1 in ref*:--force | ref*:-f* | ref*:-[!-]*f*) is_forced=yes ;; esac
    case $1 in --releasever | --installroot) [ $# = 1 ] || shift ;; esac
    shift
  done
  root=${root%/}
}

# Succeeds if ROOT has no libzypp settings. If ROOT has settings, the wrapper cannot be used: libzypp would look for
# ROOT's solver settings under the path of the copied zypp.conf, and would not find them.
# Uses no variables.
has_no_settings() { # ROOT
  ! grep -qs '^ *[a-z]' "$1"/etc/zypp/zypp.conf "$1"/usr/etc/zypp/zypp.conf "$1"/etc/zypp/zypp.conf.d/*
}

# Succeeds for subcommands that only read or refresh repositories. Subcommands that edit repositories, and `zypper
# shell`, need the original .repo files.
# Each switch between the copies and the originals makes libzypp rebuild its cache for every repository.
# Reads $command, $needs_originals.
can_use_copies() {
  case $needs_originals$command in
    refresh | ref | install | in | remove | rm | autoremove | arm | removeptf | rmptf | verify | ve) ;;
    source-install | si | install-new-recommends | inr | update | up | list-updates | lu | dist-upgrade | dup) ;;
    patch | list-patches | lp | patch-check | pchk | search | se | info | if | patch-info | pattern-info) ;;
    product-info | patches | pch | packages | pa | pkg | patterns | pt | products | pd | what-provides | wp) ;;
    download | source-download | licenses | cleanlocks | cl | locales | lloc | addlocale | aloc | removelocale | rloc) ;;
    *) return 1 ;;
  esac
}

# Succeeds if zypper cannot write to its cache, and that cache was built without the wrapper, for example before the
# setup or by YaST. zypper skips a repository whose cache it would have to rebuild for other URLs.
# Reads $root and the variables of `query_zypper`.
is_cache_bound_to_originals() {
  [ -d "$root/var/cache/zypp/solv" ] && [ ! -w "$root/var/cache/zypp/solv" ] &&
    query_zypper '' --no-refresh --disable-system-resolvables products >/dev/null
}

# Prints the `--imirror` report, for the setup script and for troubleshooting. A `#+` line names a cached repository and
# its top-level metadata on the node, and a `#-` line gives the reason why a repository is not cached.
# Reads $selected, $excluded, $work.
print_report() {
  printf '%s' "${selected#"$newline"}" | while IFS=$tab read -r alias query; do
    if resolves_to_node 2>"$work/why"; then
      url_of_file "$at" $REPOMD
      printf '#+ %s %s\n' "$alias" "$file_url"
    else
      printf '#- %s: %s\n' "$alias" "$(cat "$work/why")"
    fi
  done
  printf '%s' "$excluded" | sed 's/^/#- /'
}

# Succeeds if the command begins with zypper's automatic refresh. Options such as `--repo` and `--installed-only` limit
# that refresh, and others move the cache, so only the options in this list may be present.
# Reads $command, $has_operands, $settings.
refreshes_automatically() { # ARGUMENT…
  case $command:$has_operands in
    update:* | up:* | list-updates:* | lu:* | dist-upgrade:* | dup:* | patch: | list-patches: | lp: | patch-check:) ;;
    pchk: | search:* | se:* | install:?* | in:?* | info:?* | if:?*) ;;
    *) return 1 ;;
  esac
  # zypper rejects an option that its subcommand does not have.
  scope=global
  for argument; do
    case $scope:$argument in
      global:-[nqvx] | global:--non-interactive | global:--quiet | global:--verbose | global:--xmlout) ;;
      global:--no-color | global:--gpg-auto-import-keys | search:--details | search:-d) ;;
      *commit:-[yld] | *commit:--no-confirm | *commit:--auto-agree-with-licenses | *commit:--download-only) ;;
      *commit:--dry-run | *commit:--details | *commit:--recommends | *commit:--no-recommends) ;;
      *commit:--allow-vendor-change | *commit:--no-allow-vendor-change | update-commit:--with-interactive) ;;
      "$scope":-*) return 1 ;;
      global:update | global:up | global:patch) scope=update-commit ;;
      global:install | global:in | global:dist-upgrade | global:dup) scope=commit ;;
      global:search | global:se) scope=search ;;
      global:*) scope=other ;;
    esac
  done
  case $settings in *cachedir* | *metadatadir*) return 1 ;; esac
}

# Succeeds if the automatic refresh includes the repository, because its files are older than `repo.refresh.delay`.
# Reads $autorefreshed, $work.
is_refresh_due() { # ALIAS
  case $autorefreshed in *"$newline$1$newline"*) ;; *) return 1 ;; esac
  # libzypp gives the directory of such an alias another name.
  case $1 in */*) return 1 ;; esac
  for file in repodata/repomd.xml media.1/media; do
    # shellcheck disable=SC3013 # Every supported shell has -nt.
    [ ! -e "/var/cache/zypp/raw/$1/$file" ] || [ "$work/due" -nt "/var/cache/zypp/raw/$1/$file" ] || return
  done
}

# Sends the requests with which zypper checks a repository early. The resolver requests repomd.xml, and saves its result.
# Once that has worked, libzypp always requests media.1/media from a `plugin:` URL.
# Reads the variables of `resolves_to_node`. Sets $user_agent and the variables of `request`.
request_repository_early() {
  resolves_to_node || return
  exec 8>&-
  user_agent=$ZYPP_USER_AGENT
  url_of_file "http://$node/-/early/${at#*/-/live/}" media.1/media
  case $at in "http://$node/-/live/command-"*) request $NODE_TIMEOUT "$file_url" ;; esac
}

# Runs the URL resolver at once for all repositories that zypper is going to refresh. zypper would run it for one
# repository at a time, and each run waits for a round trip to upstream.
# The resolvers hold the lock $work/resolving, so that zypper can start meanwhile. Without flock, this function waits.
# Reads $command, $has_operands, $refresh_delay, $selected, $work.
resolve_repositories_in_parallel() ( # ARGUMENT…
  # zypper refreshes only for root.
  [ -w /etc/zypp ] || exit
  # zypper fails while another process holds its lock.
  if read -r lock_holder </run/zypp.pid && [ -d "/proc/${lock_holder:-none}" ]; then exit; fi
  case $command:$has_operands in
    ref: | refresh:) is_due=true ;;
    *) refreshes_automatically "$@" && touch -d "$refresh_delay minutes ago" "$work/due" && is_due=is_refresh_due ;;
  esac || exit
  exec 8>"$work/resolving" || exit
  flock 8 && is_locked=yes
  printf '%s' "${selected#"$newline"}" | {
    while IFS=$tab read -r alias query; do
      if "$is_due" "$alias"; then request_repository_early & fi
    done
    [ -n "${is_locked:-}" ] || wait
  }
) </dev/null >/dev/null 2>&1

# Expires zypper's metadata if the URL resolver accepted a copy that may be old in an earlier run. zypper would
# otherwise skip its automatic refresh for `repo.refresh.delay`, which it counts from the modification of these files.
# Reads $RUN, $root.
expire_unconfirmed_metadata() {
  [ -e "$RUN/zypper-unconfirmed" ] || return 0
  for cache in /var/cache/zypp/raw ${root:+"$root/var/cache/zypp/raw"}; do
    print_files_named repomd.xml "$cache"
    print_files_named media "$cache"
  done | while IFS= read -r file; do touch -c -d '1 week ago' "$file"; done
  rm -f "$RUN/zypper-unconfirmed"
} 2>/dev/null

# Deletes the metadata that is still an unchecked old copy. zypper then refreshes those repositories, even without
# `autorefresh`.
# Reads $root.
drop_unchecked_copies() {
  cache=$root/var/cache/zypp
  [ -e "$cache/$UNCHECKED_COPIES_FILE" ] || return 0
  for directory in "$cache"/raw/*; do
    find_latest_timestamp "$directory/$REPOMD"
    ! grep -qx "${latest_timestamp:-none}" "$cache/$UNCHECKED_COPIES_FILE" ||
      rm -rf "$directory" "$cache/solv/${directory##*/}" || return
  done
  rm -f "$cache/$UNCHECKED_COPIES_FILE"
} 2>/dev/null

# If standard error is a regular file, starts a process that copies the resolver's warnings to it. Unlike the resolver, that
# process shares zypper's position in the file. It outlives zypper for a moment, so it must not hold the caller's locks.
# Reads $work.
forward_warnings() {
  if [ -f "/proc/$$/fd/2" ] && true >"$work/logged-warnings"; then
    tail -s 0.1 --pid=$$ -n +1 -f "$work/logged-warnings" >&2 2>/dev/null </dev/null 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&- &
  fi
}

find_program zypper
parse_arguments
case $1 in
  --imirror)
    export IMIRROR_CHECK=yes
    unset_node_proxy
    # The report names URLs of the relay, which must therefore end with the caller.
    relay_owner=$PPID
    make_run_directory zypper && { find_node_for_run; copy_settings || :; } && print_report
    rm -rf "$work"
    exit 0
    ;;
  --imirror=*)
    work=$RUN/packagekit
    begin_service "${1#*=}"
    exit
    ;;
  --imirror-end)
    work=$RUN/packagekit
    end_service
    exit
    ;;
esac
parse_arguments "$@"
if [ -z "$ZYPP_CONF" ] && [ -x $RESOLVER ] && { [ -s "$HERE/nodes" ] || [ -e "$HERE/site" ]; } && can_use_copies &&
  ! is_cache_bound_to_originals && make_run_directory zypper repos.d services.d; then
  unset_node_proxy
  expire_unconfirmed_metadata
  # The URL resolver's `may_use_old_copy` looks for these markers.
  case $command in
    patch-check | pchk) true >"$work/checks-for-updates" && drop_unchecked_copies ;;
    dist-upgrade | dup) true >"$work/may-downgrade" && drop_unchecked_copies ;;
  esac
  forward_warnings
  if ! copy_settings; then
    remove_copies
  elif [ -n "$root" ]; then
    # Wait for zypper and then delete the configuration copies. No later run would remove them from the --root
    # directory, which may become a system image.
    run_and_wait exec_as_caller "ZYPP_CONF=$work/zypp.conf" "$program" "$@"
    remove_copies
    exit "$status"
  else
    # This path resolves only in the current process, which becomes zypper. The install scripts of packages inherit
    # ZYPP_CONF but cannot resolve the path. That is intended: the repositories and services that they add must go into
    # the original directories.
    conf=/proc/self/task/$$/root$work/zypp.conf
    resolve_repositories_in_parallel "$@"
    [ ! -f "$conf" ] || exec_as_caller "ZYPP_CONF=$conf" "$program" "$@"
  fi
fi
exec_as_caller "$program" "$@"


# --- Maps dnf's repositories to a node. Standard input holds one section per repository, with its effective settings.
# Standard output receives one `ID KEY VALUE` line for each setting to change in this run. The arguments are the process
# ID of dnf and the stage of its run. If nothing is about to be downloaded, the exit status is 3.
# If IMIRROR_CHECK is set, a line on standard error reports for each repository whether a node served it, and if not,
# why.

set -f
basearch='' releasever='' cachedir='' system_cachedir='' reposdir='' optional_metadata_types='' sets_no_proxy=''
# dnf's default for both `max_parallel_downloads` and `max_downloads_per_mirror`.
DEFAULT_DOWNLOADS=3
# More parallel downloads hide the round trips between the node and a distant mirror.
NODE_DOWNLOADS=15

# Parses standard input and runs COMMAND at the end of each section.
# Sets $id, a variable for each of the section's keys, $has_credentials, $is_throttled, and from the lines before the
# first section $basearch, $releasever, $cachedir, $system_cachedir, $reposdir, $optional_metadata_types,
# $sets_no_proxy and $user_agent.
for_each_section() { # COMMAND
  id=''
  while IFS= read -r line || [ -n "$line" ]; do
    value='' key=${line%%[ =]*}
    case $line in
      \[*\])
        [ -z "$id" ] || "$1"
        id=${line#?} id=${id%?}
        baseurl='' metalink='' mirrorlist='' has_credentials='' gpgcheck='' repo_gpgcheck='' sslcacert='' sslverify=1
        proxy='' proxy_username='' proxy_password='' proxy_auth_method='' enabled=1 metadata_expire='' countme=0
        fastestmirror=0 max_parallel_downloads='' max_downloads_per_mirror=$DEFAULT_DOWNLOADS is_throttled='' sync=''
        ;;
      *=*) value=${line#*=} value=${value# } ;;
    esac
    case ${value:+$key} in
      enabled | baseurl | metalink | mirrorlist | gpgcheck | repo_gpgcheck | sslcacert | sslverify | countme | proxy | \
        proxy_username | proxy_password | proxy_auth_method | fastestmirror | metadata_expire | basearch | cachedir | \
        releasever | system_cachedir | user_agent | max_parallel_downloads | max_downloads_per_mirror | reposdir | \
        optional_metadata_types | sets_no_proxy | sync)
        eval "$key=\$value"
        ;;
      pkg_gpgcheck) gpgcheck=$value ;;
      username | sslclientcert) has_credentials=yes ;;
      throttle) case $value in *[1-9]*) is_throttled=yes ;; esac ;;
    esac
  done
  [ -z "$id" ] || "$1"
}

# Prints the planned setting changes for one repository. If the node has to be probed for the repository, the probe runs
# in the background, so that all repositories are probed in parallel.
# Reads the variables of `for_each_section`. Sets $changes, $at, $list_copy, $proxy, $usable.
plan_repository() {
  [ "$enabled" = 1 ] || return 0
  # The output is separated by spaces, so it cannot represent an ID that contains white space.
  case $id in *[[:space:]]*) echo '- direct' && return 0 ;; esac
  changes='' at='' list_copy=''
  expire_unconfirmed_metadata
  may_use_node || usable=''
  case $proxy in
    _none_) proxy='' ;;
    ?*)
      if is_node_proxy "$proxy" && { [ -n "$usable" ] || ! is_node_proxy_up; }; then
        proxy=''
        add_change proxy ''
      fi
      ;;
  esac
  if [ -z "$usable" ] || ! choose_node || { load_result && { [ -z "$at" ] || ! may_refresh; }; }; then
    copy_root_metadata
    mark_unconfirmed_run
    print_changes
  else
    check_and_print &
  fi
}

# Prints the repository's planned setting changes after checking the node.
# Sets $at.
check_and_print() {
  check_repository || at=''
  if [ -n "${IMIRROR_CHECK:-}" ] && [ -n "$at" ]; then
    url_of_file "$at" $REPOMD
    node_stores "$file_url" || at=''
  fi
  copy_root_metadata
  mark_unconfirmed_run
  print_changes
}

# Succeeds if the node can serve the repository, and its metadata does not hide updates. Runs in a background process.
# Reads $id, $list, $proxy, $cachedir. Sets $at and the variables of `map_list`, and $why if it fails.
check_repository() {
  use_network_settings
  # In a build step, builds/run.sh cleans the directories in this list afterwards.
  [ ! -w "$RUN/step-directories" ] || printf '%s\n' "$cachedir" >>"$RUN/step-directories"
  # A saved result can name a later base URL, although the first one has recovered.
  case $list:$upstream_urls in :*' '*) failover_urls=$upstream_urls at='' ;; esac
  if [ -n "$list" ] || [ -z "$at" ]; then
    if [ -n "$list" ]; then map_list || return; fi
    probe_repository || at=''
    save_result
  fi
  [ -n "$at" ] || return
  probed_url=$at
  accept_node_metadata "repository $id" "$at" $REPOMD echo "$upstream_urls" || at=''
  [ "${at:-$probed_url}" = "$probed_url" ] || save_result
  ! is_list_server_down || is_confirmed=''
  # Make the next run check again while the node's copy may be stale.
  [ -n "$is_confirmed" ] || rm -f "$cachedir/imirror-$id" 2>/dev/null
  printf %s "$stale_warnings" >&2
}

# Copies root's metadata to a user's cache if it is newer. dnf5 does that itself only if root has a directory of the same
# name, which depends on the URL that the hook sets.
# Reads $id, $at, $original, $stage, $cachedir, $system_cachedir.
copy_root_metadata() (
  [ -n "$at" ] && [ "$stage" != packages ] && is_root_cache_shared || exit
  cache_name=$id-$(print_url_hash "$original")
  set +f
  set -- "$cachedir/$cache_name"/repodata/*primary*
  set -- "$1" "$system_cachedir/$cache_name"/repodata/*primary*
  # shellcheck disable=SC3013 # Every supported shell has -nt.
  [ -r "$2" ] && { [ ! -e "$1" ] || [ "$2" -nt "$1" ]; } || exit
  for part in repodata solv metalink.xml mirrorlist; do
    rm -rf "${cachedir:?}/$cache_name/$part" && cp -pR "$system_cachedir/$cache_name/$part" "$cachedir/$cache_name/"
  done
) 2>/dev/null

# Leaves a marker file if this run uses the node without a confirmation that the node's metadata is current.
# Reads $id, $at, $is_confirmed, $cachedir, $directory.
mark_unconfirmed_run() {
  marker=$cachedir/imirror-$id.unconfirmed
  if [ -n "$cachedir" ] && [ -n "$at" ] && [ -z "$is_confirmed" ]; then
    printf '%s\n' "$directory" >"$marker"
  elif [ -e "$marker" ]; then
    rm -f "$marker"
  fi
} 2>/dev/null

# Expires metadata that dnf has downloaded or revalidated since `mark_unconfirmed_run`. dnf would otherwise trust an old
# copy for hours after an outage. It takes the age of the metadata from the modification time of the primary index.
# Reads $id, $cachedir, $metadata_expire.
expire_unconfirmed_metadata() {
  marker=$cachedir/imirror-$id.unconfirmed
  [ -f "$marker" ] && read -r marked_directory <"$marker" || return 0
  set +f
  set -- "$cachedir/$marked_directory"/repodata/*primary*
  set -f
  # shellcheck disable=SC3013 # Every supported shell has -nt. It saves a process, but may compare only whole seconds.
  if [ ! -e "$1" ] || [ "$marker" -nt "$1" ] || ! is_any_newer_than "$marker" "$@"; then return 0; fi
  touch -c -d "$metadata_expire seconds ago 1 minute ago" "$@"
  rm -f "$cachedir/imirror-$id"
} 2>/dev/null

# Succeeds if dnf is likely to download the repository's metadata in this run. Other runs do not wait for a check of the
# node's copy: it was current when the result of the last probe was saved, which is at most an hour ago.
# Reads $is_refreshing, $metadata_expire, $cachedir, $directory.
may_refresh() {
  case $metadata_expire in [0-9] | [0-9][0-9] | [0-9][0-9][0-9] | [1-3][0-9][0-9][0-9]) return 0 ;; esac
  [ -n "$is_refreshing" ] || [ ! -e "$cachedir/$directory/repodata/repomd.xml" ]
}

# Appends an `ID KEY VALUE` line to the planned setting changes of the current repository.
# Reads $id. Sets $changes.
add_change() { # KEY VALUE
  changes="$changes$id $1 $2$newline"
}

# Prints one repository's planned setting changes in a single write, because background jobs print those of other
# repositories at the same time. Besides `ID KEY VALUE`, the plan can have these lines:
#   ID cached URL…  the repository uses the node, and falls back to these base URLs
#   ID agent TEXT   the repository has dnf's default limits, and this user agent
#   ID direct       the repository bypasses the node
#   ID limited      the administrator has chosen the repository's limits, or they are unknown
# Reads $at, $node, $list, $list_key, $list_copy, $upstream_urls, $changes, $why and the repository's limits.
print_changes() {
  if [ -z "$at" ]; then
    case $list:$upstream_urls in :file:*' '*) add_change direct '' ;; :file:*) ;; *) add_change direct '' ;; esac
  else
    why="comes from $node"
    if [ -n "$sets_no_proxy" ] && is_node_proxied; then add_change no_proxy "$proxy_exceptions"; fi
    if has_default_limits; then add_change agent "${user_agent:-libdnf}"; else add_change limited ''; fi
    if [ -n "$list_copy" ]; then
      add_change cached ''
      add_change "$list_key" "file://$list_copy"
      add_change countme 0
    else
      add_change cached "$upstream_urls"
      repeat_for_connections "$at,"
      for url in $upstream_urls; do repeated=$repeated$url,; done
      add_change baseurl "${repeated%,}"
      [ -z "$list" ] || { add_change metalink '' && add_change mirrorlist ''; }
    fi
    # `fastestmirror` would time all servers and might rank a mirror above the node.
    [ "$fastestmirror" = 0 ] || add_change fastestmirror 0
  fi
  [ -z "${IMIRROR_CHECK:-}" ] || echo "imirror: $id $why" >&2
  printf %s "$changes"
}

# Succeeds if the administrator has not changed the repository's limits.
# Reads the variables of `for_each_section`.
has_default_limits() {
  [ "$is_throttled$max_parallel_downloads $max_downloads_per_mirror" = "$DEFAULT_DOWNLOADS $DEFAULT_DOWNLOADS" ]
}

# Repeats the node's entry in a list of mirrors until it can take all parallel downloads. dnf limits its connections for
# each entry, and sends further downloads to the next one.
# Reads the repository's limits. Sets $repeated.
repeat_for_connections() { # ENTRY
  repeated='' downloads=${max_parallel_downloads:-$DEFAULT_DOWNLOADS}
  ! has_default_limits || downloads=$NODE_DOWNLOADS
  while [ "$downloads" -gt 0 ]; do
    repeated=$repeated$1 downloads=$((downloads - (max_downloads_per_mirror > 0 ? max_downloads_per_mirror : 1)))
  done
}

# Converts the planned changes on standard input to the final `ID KEY VALUE` lines. dnf applies `max_parallel_downloads`
# to all repositories together. That limit is therefore raised only if every download goes to the node, and no two base
# URLs are on the same server, which would receive more connections than usual if the node failed.
# Uses no variables.
apply_plan() {
  hosts=' ' limits='' may_raise=yes run=''
  read -r run 2>/dev/null </proc/sys/kernel/random/uuid
  while read -r id key value; do
    case $key in
      direct | limited) may_raise='' ;;
      agent)
        limits="$limits$id max_parallel_downloads $NODE_DOWNLOADS$newline"
        limits="$limits$id user_agent $value imirror-run/${run%%-*} imirror-parallel/$DEFAULT_DOWNLOADS$newline"
        ;;
      cached)
        for url in $value; do
          host=${url#*://} host=${host%%[:/]*}
          case $hosts in *" $host "*) may_raise='' ;; *) hosts="$hosts$host " ;; esac
        done
        ;;
      *) printf '%s %s %s\n' "$id" "$key" "$value" ;;
    esac
  done
  printf %s "${may_raise:+$limits}"
}

# Fails if the repository must bypass the cache.
# Reads the variables of `for_each_section`, and $bases. Sets $list, $original (the URL that identifies the repository
# in dnf), $upstream_urls, $usable (the first cacheable URL), and $why if it fails.
may_use_node() {
  for base in $bases; do
    case $base in "$id="*) baseurl=${base#*=} metalink='' mirrorlist='' ;; esac
  done
  # A metalink takes precedence over a mirror list, and a mirror list over base URLs.
  list=${metalink:-$mirrorlist}
  IFS=', '
  # shellcheck disable=SC2086
  set -- $baseurl
  unset IFS
  upstream_urls=''
  for url; do
    # Recover the upstream URL from a node URL that was configured manually.
    case $url in
      http://*/HTTPS///?*) url=https://${url#http://*/HTTPS///} ;;
      http://*:3142/?*.?*/*) url=http://${url#http://*:3142/} ;;
    esac
    upstream_urls="$upstream_urls${upstream_urls:+ }$url"
  done
  original=${list:-${upstream_urls%% *}}
  why='its host requires a password or a client certificate, which is never sent to a node'
  [ -z "$has_credentials" ] || return
  case $gpgcheck$repo_gpgcheck in *1*) is_signed=yes ;; *) is_signed='' ;; esac
  # A repository bypasses the cache if any of its URLs is excluded, or if it is unsigned and has any HTTPS URL.
  # Otherwise one cacheable URL is enough.
  why='the repository has no URL' usable='' repository_name=$id
  for url in $list $upstream_urls; do
    if is_cacheable "$url" "$is_signed" ${list:+list}; then usable=${usable:-$url}; fi
    case $why in "$UNSIGNED"* | "$EXCLUDED") return 1 ;; esac
  done
  [ -n "$usable" ]
}

# Chooses the node when the first cacheable repository is found. Fails if there is none, if dnf cannot reach it, or if
# one of the repository's URLs means another server to the node.
# Reads $proxy, $usable, $list, $upstream_urls. Sets $node, and $why if it fails.
choose_node() {
  if [ -n "$proxy" ]; then require_node; else require_node "$usable"; fi || return
  dnf_reaches_node || return
  # shellcheck disable=SC2086
  node_resolves_alike $list $upstream_urls
}

# Succeeds if dnf's cache directory has a recent result of probing the node for this repository. A success is valid for
# an hour, and a failure for ten minutes. Results are saved because most dnf runs download nothing and should not wait
# for a probe. No result is reused with a copy of a mirror list, because the copy must be renewed.
# Reads $id, $cachedir, $original, $list, $node, $IMIRROR_CHECK. Sets $at, $directory.
load_result() {
  [ -z "${IMIRROR_CHECK:-}" ] && [ -f "$cachedir/imirror-$id" ] || return
  read_age "$cachedir/imirror-$id" && [ "$age" -lt 3600 ] || return
  { IFS= read -r known && IFS= read -r directory && IFS= read -r saved_url; } <"$cachedir/imirror-$id" || return
  { [ "$age" -lt 600 ] || { [ -n "$saved_url" ] && [ -z "$list" ]; }; } &&
    case $known:$saved_url in
      "$countme$original:http://$node/"*) [ -e "$cachedir/$directory" ] && at=$saved_url ;;
      *) [ "$known:$saved_url" = "$countme$original:" ] ;;
    esac
}

# Saves in dnf's cache directory whether the node can serve the current repository, and which URL dnf gets for it.
# Reads $id, $cachedir, $original, $at, $list_copy.
save_result() {
  [ -n "$cachedir" ] || return 0
  directory='' url=$at
  if [ -n "$at" ]; then
    [ -z "$list_copy" ] || url=file://$list_copy
    # dnf uses a separate cache directory for each repository URL. Link the directory for the new URL to the
    # directory for the upstream URL, so that dnf still finds the downloaded files when it runs without the node.
    original_directory=$id-$(print_url_hash "$original") directory=$id-$(print_url_hash "$url")
    [ -d "$cachedir/$original_directory" ] || mkdir -p "$cachedir/$original_directory" || return 0
    [ -e "$cachedir/$directory" ] || ln -s "$original_directory" "$cachedir/$directory"
  fi
  [ -d "$cachedir" ] || mkdir -p "$cachedir"
  printf '%s\n' "$countme$original" "$directory" "$url" >"$cachedir/imirror-$id"
} 2>/dev/null

# Prints the hash that dnf uses in the names of its cache directories.
# Uses no variables.
print_url_hash() { # TEXT
  printf %.16s "$(printf %s "$1" | sha256sum)"
}

# Succeeds if the node can serve the repository. Tries each base URL, because the first one may be down. If none
# responds in time, dnf waits for the first slow one with its own timeout.
# Reads $list, $upstream_urls, $node. Sets $at (the base URL on the node), and $why if it fails.
probe_repository() {
  if [ -n "$list" ]; then serves_repomd 10 || is_upstream_slow "$list"; return; fi
  slow_url=''
  for url in $upstream_urls; do
    at_node "$url" || continue
    ! serves_repomd 10 || return 0
    ! is_upstream_slow "$url" || slow_url=${slow_url:-$at}
  done
  at=$slow_url
  [ -n "$at" ]
}

# Succeeds if the node serves a repomd.xml under $at.
# Reads $at, $freshness_probe. Sets the variables of `request`.
serves_repomd() { # SECONDS
  url_of_file "$at" $REPOMD
  [ "$freshness_probe" != "current $file_url" ] || return 0
  request "$1" "$file_url" || return
  case $answer in *'<repomd'*) ;; *) why='the node did not return a valid repomd.xml' && return 1 ;; esac
}

is_refreshing='' stage=${2:-} sections=$(cat)
is_download_due "${1:-}" "$stage" || exit 3
# The dnf5 wrapper may already have waited for the nodes in vain.
[ -z "${_imirror_no_node:-}" ] || has_chosen_node=yes node=''
bases=''
[ ! -f "$HERE/bases" ] || bases=$(cat "$HERE/bases")
printf '%s\n' "$sections" | { for_each_section plan_repository; wait; } | apply_plan

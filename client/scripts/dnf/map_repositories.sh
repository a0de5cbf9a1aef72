
# --- Maps dnf's repositories to a node. Standard input holds one section per repository, with its effective settings.
# Standard output receives one `ID KEY VALUE` line for each setting to change in this run. The arguments are the process
# ID of dnf, the stage of its run, and the relay's owner if that is not dnf.
# If nothing is about to be downloaded, the exit status is 3.
# If IMIRROR_CHECK is set, a line on standard error reports for each repository whether a node served it, and if not,
# why.

set -f
basearch='' releasever='' cachedir='' system_cachedir='' reposdir='' optional_metadata_types='' sets_no_proxy=''
is_service='' may_use_logins='' repository_count=0 postponed_ids='' refuses_old_copies=''
pluginpath='' plugins_set_headers=''
# dnf's default for both `max_parallel_downloads` and `max_downloads_per_mirror`.
DEFAULT_DOWNLOADS=3
# More parallel downloads hide the round trips between the node and a distant mirror.
NODE_DOWNLOADS=15
# The number of mirrors whose entries on the node are repeated for those downloads. If the node loses power during a
# command, dnf waits for a timeout at each entry.
REPEATED_MIRRORS_MAX=2

# Parses the settings, and runs COMMAND at the end of each section.
# Reads $sections. Sets $id, a variable for each of the section's keys, $has_credentials, $is_throttled, and from the lines before the
# first section $basearch, $releasever, $cachedir, $system_cachedir, $reposdir, $optional_metadata_types,
# $sets_no_proxy, $is_service, $may_use_logins, $pluginpath and $user_agent.
for_each_section() { # COMMAND
  split_lines "$sections" parse_sections "$1"
}

# Sets the variables of `for_each_section`.
parse_sections() { # COMMAND LINE…
  section_command=$1 id=''
  shift
  for section_line; do
    value='' key=${section_line%%[ =]*}
    case $section_line in
      \[*\])
        [ -z "$id" ] || "$section_command"
        id=${section_line#?} id=${id%?}
        baseurl='' metalink='' mirrorlist='' has_credentials='' gpgcheck='' repo_gpgcheck='' sslcacert='' sslverify=1
        proxy='' proxy_username='' proxy_password='' proxy_auth_method='' enabled=1 metadata_expire='' countme=0
        fastestmirror=0 max_parallel_downloads='' max_downloads_per_mirror=$DEFAULT_DOWNLOADS is_throttled='' sync=''
        sslclientcert='' sslclientkey='' sslverifystatus=0
        ;;
      *=*) value=${section_line#*=} value=${value# } ;;
    esac
    case ${value:+$key} in
      enabled | baseurl | metalink | mirrorlist | gpgcheck | repo_gpgcheck | sslcacert | sslverify | countme | proxy | \
        proxy_username | proxy_password | proxy_auth_method | fastestmirror | metadata_expire | basearch | cachedir | \
        releasever | system_cachedir | user_agent | max_parallel_downloads | max_downloads_per_mirror | reposdir | \
        optional_metadata_types | sets_no_proxy | is_service | may_use_logins | sync | sslclientcert | sslclientkey | \
        pluginpath | sslverifystatus)
        eval "$key=\$value"
        ;;
      pkg_gpgcheck) gpgcheck=$value ;;
      username | http_headers) has_credentials=yes ;;
      throttle) case $value in *[1-9]*) is_throttled=yes ;; esac ;;
    esac
  done
  [ -z "$id" ] || "$section_command"
}

# Prints the planned setting changes for all repositories. A private repository that has not contacted a node gets a
# second turn if a later repository has chosen one.
# Reads $postponed_ids, $has_chosen_node.
plan_repositories() {
  for_each_section plan_repository
  [ -z "$postponed_ids" ] || [ -z "$has_chosen_node" ] || for_each_section plan_postponed_repository
  wait
}

# Reads $id, $postponed_ids.
plan_postponed_repository() {
  case "$postponed_ids " in *" $id "*) plan_repository ;; esac
}

# Prints the planned setting changes for one repository. The work for a cacheable repository runs in the
# background, so that all mirror lists are downloaded in parallel.
# Reads the variables of `for_each_section`. Sets $changes, $entries, $list_copy, $proxy, $usable, $public_url,
# $repository_count.
plan_repository() {
  [ "$enabled" = 1 ] || return 0
  # The output is separated by spaces, so it cannot represent an ID that contains white space.
  case $id in *[[:space:]]*) echo '- direct' && return 0 ;; esac
  changes='' entries='' list_copy='' repository_count=$((repository_count + 1))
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
  public_url=''
  if [ -n "$usable" ]; then choose_node; else choose_node_with_login; fi || { print_changes; return 0; }
  map_and_print &
}

# Maps the repository to the node, and prints its planned setting changes. Runs in a background process.
# Reads $list, $public_url, $upstream_urls, $cachedir, $repository_count. Sets $entries, $command_id, $run_id and the
# variables of `map_list`.
map_and_print() {
  use_network_settings
  # In a build step, builds/run.sh cleans the directories in this list afterwards.
  [ ! -w "$RUN/step-directories" ] || printf '%s\n' "$cachedir" >>"$RUN/step-directories"
  # Each repository has its own ID, so that the node's report concerns only that repository.
  command_id=$run_id run_id=$run_id$repository_count
  # shellcheck disable=SC2086
  if [ -n "$public_url" ]; then
    map_with_login
  elif [ -n "$list" ]; then
    map_list
  else
    translate_mirrors $upstream_urls
  fi || entries=''
  if [ -n "$entries" ] && [ -n "${IMIRROR_CHECK:-}" ]; then check_repository || entries=''; fi
  if [ -n "$entries" ]; then
    request_repomd_early
    link_cache_directory
    if [ "$stage" != packages ] && is_root_cache_shared; then copy_root_metadata; fi
  fi
  print_changes
}

# Finds the time of this machine's own metadata for the repository. microdnf's $cachedir is only a place for
# the hook's own files.
# Reads $refuses_old_copies, $is_service, $stage, $id, $original, $cachedir, $system_cachedir. Sets $kept_since.
limit_old_copies() {
  if [ -n "$refuses_old_copies$is_service" ]; then
    kept_since=$NO_OLD_COPY
    return
  fi
  # At this stage, dnf has already loaded its metadata.
  [ "$stage" != packages ] || return 0

  if [ "$cachedir" != "$RUN/known" ]; then
    find_url_hash "$original"
    set -- "$cachedir/$id-$url_hash/$REPOMD" ${system_cachedir:+"$system_cachedir/$id-$url_hash/$REPOMD"}
  else
    set +f
    set -- /var/cache/yum/metadata/"$id"-[0-9]*/"$REPOMD"
    set -f
  fi
  find_latest_timestamp "$@"
  kept_since=$latest_timestamp
}

# Sends dnf's first request for the repository now, so that it waits for upstream together with the mirror lists and the
# other repositories. The user agent names the run, because the URL determines the name of dnf's cache directory.
# Reads $node, $entries, $command_id. Sets $changes.
request_repomd_early() {
  case $entries in "http://$node/-/live/"*) is_repomd_request_due || return 0 ;; *) return 0 ;; esac
  url_of_file "${entries%% *}" $REPOMD
  exec_curl --noproxy '*' -m $NODE_TIMEOUT -A "${user_agent:-libdnf}" -H 'Cache-Control: no-cache' \
    "http://$node/-/early/command-$command_id/${file_url#*/-/live/}" >/dev/null 2>&1 3<&- 4>&- &
  add_change marked "${user_agent:-libdnf}"
}

# Puts the node's login before the vendor.
# Reads $upstream_urls, $sslclientcert, $sslclientkey. Sets $entries, or $why if it fails.
map_with_login() {
  node_login_works "$upstream_urls" "$sslclientcert" "$sslclientkey" || return
  repeat_for_connections "$at" && entries="$repeated $upstream_urls"
}

# Translates a list of mirrors. After a timeout, librepo swaps the entry with the last one. That must be the last
# mirror, as without a node, and not the old copy.
# Sets $entries, separated by spaces, $kept_url, $kept_since, and $why if it fails.
translate_mirrors() { # MIRROR…
  limit_old_copies
  entries='' live_count=0
  for_each_entry add_entry "$@" || return
  entries="${entries# } $last_mirror"
  if is_site_offline; then entries="$kept_url $entries"; fi
}

# Appends to $entries. Sets $live_count, $last_mirror, $kept_url.
add_entry() { # KIND URL
  repeated=$2
  case $1 in
    live)
      last_mirror=$2
      [ $((live_count += 1)) -gt $REPEATED_MIRRORS_MAX ] || repeat_for_connections "$2"
      ;;
    direct) last_mirror=$2 ;;
    kept) kept_url=$2 ;;
  esac
  entries="$entries $repeated"
}

# The setup's test: succeeds if the node serves the repository's metadata and stores it.
# Reads $entries, $kept_url, $upstream_urls. Sets $why if it fails.
check_repository() {
  url_of_file "${entries%% *}" $REPOMD
  # shellcheck disable=SC2086 # Only a translated list has an old copy.
  [ -z "${kept_url:-}" ] || find_url_to_check $REPOMD $upstream_urls
  node_stores "$file_url" || return
  case $answer in *'<repomd'*) ;; *) why='the node did not return a valid repomd.xml' && return 1 ;; esac
}

# Copies root's metadata to a user's cache if it is newer. dnf5 does that itself only if root has a directory of the same
# name, which depends on the URL that the hook sets.
# Reads $id, $original, $cachedir, $system_cachedir.
copy_root_metadata() (
  find_url_hash "$original"
  cache_name=$id-$url_hash
  set +f
  set -- "$cachedir/$cache_name"/repodata/*primary*
  set -- "$1" "$system_cachedir/$cache_name"/repodata/*primary*
  # shellcheck disable=SC3013 # Every supported shell has -nt.
  [ -r "$2" ] && { [ ! -e "$1" ] || [ "$2" -nt "$1" ]; } || exit
  for part in repodata solv metalink.xml mirrorlist; do
    rm -rf "${cachedir:?}/$cache_name/$part" && cp -pR "$system_cachedir/$cache_name/$part" "$cachedir/$cache_name/"
  done
) 2>/dev/null

# Expires the metadata unless `dnf-cache` has found that the previous run used no old copy. dnf would otherwise trust an
# old copy for hours after an outage. It takes the age of the metadata from the modification time of the primary index.
# Reads $id, $cachedir, $metadata_expire.
expire_unconfirmed_metadata() {
  [ -s "$cachedir/imirror-$id" ] && read -r _ _ marked_directory _ <"$cachedir/imirror-$id" || return 0
  set +f
  set -- "$cachedir/$marked_directory"/repodata/*primary*
  set -f
  touch -c -d "$metadata_expire seconds ago 1 minute ago" "$@"
  true >"$cachedir/imirror-$id"
} 2>/dev/null

# Appends an `ID KEY VALUE` line to the planned setting changes of the current repository.
# Reads $id. Sets $changes.
add_change() { # KEY VALUE
  changes="$changes$id $1 $2$newline"
}

# Prints one repository's planned setting changes in a single write, because background jobs print those of other
# repositories at the same time. Besides `ID KEY VALUE`, the plan can have these lines:
#   ID cached URL…  the repository uses the node, and falls back to these base URLs
#   ID agent TEXT   the repository has dnf's default limits, and this user agent
#   ID marked TEXT  the repository's user agent, which is TEXT, must carry the ID of this run
#   ID direct       the repository bypasses the node
#   ID limited      the administrator has chosen the repository's limits, or they are unknown
# Reads $entries, $node, $list, $list_key, $list_copy, $upstream_urls, $changes, $why and the repository's limits.
print_changes() {
  if [ -z "$entries" ]; then
    case $list:$upstream_urls in :file:*' '*) add_change direct '' ;; :file:*) ;; *) add_change direct '' ;; esac
  else
    why="comes from $node_name"
    if is_node_proxied; then add_change no_proxy "$proxy_exceptions"; fi
    # The mark keeps a node behind the proxy from responding with an old copy.
    [ -z "$effective_proxy" ] || add_change marked "${user_agent:-libdnf}"
    if has_default_limits; then add_change agent "${user_agent:-libdnf}"; else add_change limited ''; fi
    if [ -n "$list_copy" ]; then
      add_change cached ''
      add_change "$list_key" "file://$list_copy"
      add_change countme 0
    else
      add_change cached "$upstream_urls"
      urls=''
      for url in $entries; do urls=$urls,$url; done
      add_change baseurl "${urls#,}"
      [ -z "$list" ] || { add_change metalink '' && add_change mirrorlist ''; }
    fi
    # `fastestmirror` would time all servers and might rank a mirror above the node.
    [ "$fastestmirror" = 0 ] || add_change fastestmirror 0
  fi
  [ -z "${IMIRROR_CHECK:-}" ] || echo "imirror: $id $why" >&2
  printf %s "$changes"
}

# Succeeds if the administrator has not changed the repository's limits, and the repository is public.
# Reads $public_url and the variables of `for_each_section`.
has_default_limits() {
  [ -z "$public_url" ] || return
  [ "$is_throttled$max_parallel_downloads $max_downloads_per_mirror" = "$DEFAULT_DOWNLOADS $DEFAULT_DOWNLOADS" ]
}

# Repeats one of the node's entries until it can take all parallel downloads. dnf limits its connections for each entry,
# and sends further downloads to the next one. A `spare` entry refuses repomd.xml at once, so that dnf waits only once
# for a silent mirror.
# Reads the repository's limits. Sets $repeated, separated by spaces.
repeat_for_connections() { # NODE_URL
  repeated=$1 downloads=${max_parallel_downloads:-$DEFAULT_DOWNLOADS}
  ! has_default_limits || downloads=$NODE_DOWNLOADS
  case $1 in
    */-/live/*) set -- "http://$node/-/live/spare/${1#*/-/live/}" ;;
    *'&imirror-mirror='*) set -- "$1&imirror-spare" ;;
  esac
  while [ $((downloads -= max_downloads_per_mirror > 0 ? max_downloads_per_mirror : 1)) -gt 0 ]; do
    repeated="$repeated $1"
  done
}

# Converts the planned changes to the final `ID KEY VALUE` lines. dnf applies `max_parallel_downloads`
# to all repositories together. That limit is therefore raised only if every download goes to the node, and no two base
# URLs are on the same server, which would receive more connections than usual if the node failed.
# Reads $run_id.
apply_plan() { # LINE…
  hosts=' ' limits='' may_raise=yes spare_lines='' default_id=''
  for line; do
    id=${line%% *} key=${line#* } && key=${key%% *}
    value=${line#"$id $key"} && value=${value# }
    case $key:$id:$value in
      baseurl:"$default_id":*/-/live/spare/*) spare_lines="$spare_lines$id $key $value$newline" && continue ;;
    esac
    case $key in
      direct | limited) may_raise='' ;;
      marked) printf '%s\n' "$id user_agent $value imirror-run/$run_id" ;;
      agent)
        default_id=$id
        limits="$limits$id max_parallel_downloads $NODE_DOWNLOADS$newline"
        limits="$limits$id user_agent $value imirror-run/$run_id imirror-parallel/$DEFAULT_DOWNLOADS$newline"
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
  if [ -n "$may_raise" ]; then
    printf %s "$spare_lines$limits"
  elif [ -n "$spare_lines" ]; then
    # The default limit needs no spare entries, and each would repeat the timeout of a mirror that ignores the node.
    printf %s "$spare_lines" | sed 's|,[^,]*/-/live/spare/[^,]*||g'
  fi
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
  why='its host requires a password, a client certificate or a header from a plugin, which is never sent to a node'
  case $gpgcheck$repo_gpgcheck in *1*) is_signed=yes ;; *) is_signed='' ;; esac
  repository_name=$id
  ! may_plugins_set_headers || has_credentials=yes
  [ -z "$has_credentials$sslclientcert" ] || return
  # A repository bypasses the cache if any of its URLs is excluded, or if it is unsigned and has any HTTPS URL.
  # Otherwise one cacheable URL is enough.
  why='the repository has no URL' usable=''
  for url in $list $upstream_urls; do
    if is_cacheable "$url" "$is_signed" ${list:+list}; then usable=${usable:-$url}; fi
    case $why in "$UNSIGNED"* | "$EXCLUDED") return 1 ;; esac
  done
  [ -n "$usable" ]
}

# Succeeds if a plugin of dnf5 contains code that adds headers, which can hold a login. dnf5 sends them to every URL of a
# repository, and does not show them to a hook. dnf 4 passes no $pluginpath, because its hook sees the headers.
# Reads $pluginpath. Sets $plugins_set_headers, which caches the result.
may_plugins_set_headers() {
  if [ -z "$plugins_set_headers" ]; then
    IFS=', '
    set +f --
    for plugins in $pluginpath; do
      set -- "$@" "$plugins"/*.py "$plugins"/*/*.py "$plugins"/*.so
      case $plugins in
        */libdnf5/*)
          set -- "$@" "${plugins%/libdnf5/*}"/dnf5/plugins/*.so /usr/lib*/python3*/*-packages/libdnf_plugins/*.py
          ;;
      esac
    done
    set -f
    unset IFS
    plugins_set_headers=no
    if [ $# -gt 0 ] && grep -qsF set_http_headers "$@"; then plugins_set_headers=yes; fi
  fi
  [ "$plugins_set_headers" = yes ]
}

# Chooses the node when the first cacheable repository is found. Fails if there is none, if dnf cannot reach it, or if
# one of the repository's URLs means another server to the node.
# Reads $proxy, $usable, $list, $upstream_urls, $sslverifystatus. Sets $node, and $why if it fails.
choose_node() {
  case $sslverifystatus:$list$upstream_urls in
    1:*https://*) why='its server has other settings than a node uses: sslverifystatus' && return 1 ;;
  esac
  if [ -n "$proxy" ]; then require_node; else require_node "$usable"; fi || return
  dnf_reaches_node || return
  # shellcheck disable=SC2086
  node_can_stand_in $list $upstream_urls
}

# Like `choose_node`, for a private repository. Fails unless the node has logins. dnf sends `username` and a plugin's
# headers to every base URL, but not a client certificate or the secrets in another URL. Only the hooks inside dnf pass
# `may_use_logins`, because the others put the URLs on a command line, or keep them for days.
# Reads the variables of `for_each_section` and `may_use_node`. Sets $node, $public_url, $postponed_ids, and $why if the
# node has logins.
choose_node_with_login() {
  [ -n "$may_use_logins" ] && [ -z "$has_credentials$list" ] || return
  is_cacheable_without_login "$upstream_urls" "$is_signed" || return
  [ -n "$has_chosen_node" ] || start_login_check || { postponed_ids="$postponed_ids $id" && return 1; }
  set -- "$why"
  if [ -n "$proxy" ]; then require_node; else require_node "$public_url"; fi || { why=$1 && return 1; }
  check_for_logins || return
  dnf_reaches_node && node_can_stand_in "$public_url"
}

# dnf uses a separate cache directory for each repository URL. This links the directory for the new URL to the directory
# for the upstream URL, so that dnf still finds the downloaded files when it runs without the node. The file imirror-ID
# names the address in the node's URLs, the run, that directory, the time of its metadata or `none`, and the node, until
# `dnf-cache` has found no old copy in the node's report.
# Reads $id, $cachedir, $original, $entries, $list_copy, $node, $run_id, $stage, $kept_since.
link_cache_directory() {
  [ -n "$cachedir" ] || return 0
  url=${list_copy:+file://$list_copy}
  find_url_hash "$original" && original_directory=$id-$url_hash
  find_url_hash "${url:-${entries%% *}}" && directory=$id-$url_hash
  [ -d "$cachedir/$original_directory" ] || mkdir -p "$cachedir/$original_directory" || return 0
  [ -e "$cachedir/$directory" ] || ln -s "$original_directory" "$cachedir/$directory"
  if [ "$stage" != packages ] && [ -z "${IMIRROR_CHECK:-}" ]; then
    printf '%s\n' "$node $run_id $original_directory ${kept_since:-none} $node_name"
  fi >"$cachedir/imirror-$id"
} 2>/dev/null

stage=${2:-} relay_owner=${3:-${1:-$PPID}} sections=''
while IFS= read -r line || [ -n "$line" ]; do sections=$sections$line$newline; done
load_url_hashes
is_download_due "${1:-}" "$stage" || exit 3
choose_run_id
bases=''
[ ! -f "$HERE/bases" ] || bases=$(cat "$HERE/bases")
split_lines "$(plan_repositories)" apply_plan


# --- Maps dnf's repositories to a node. Standard input holds one section per repository, with its effective settings.
# Standard output receives one `ID KEY VALUE` line for each setting to change in this run. The argument is the process
# ID of dnf.
# If IMIRROR_CHECK is set, a line on standard error reports for each repository whether a node served it, and if not,
# why.

set -f
basearch='' cachedir=''
# dnf's default for both `max_parallel_downloads` and `max_downloads_per_mirror`.
DEFAULT_DOWNLOADS=3
# More parallel downloads hide the round trips between the node and a distant mirror.
NODE_DOWNLOADS=15

# Parses standard input and runs COMMAND at the end of each section.
# Sets $id, a variable for each of the section's keys, $has_credentials, $is_limited, and from the lines before the
# first section $basearch, $cachedir and $user_agent.
for_each_section() { # COMMAND
  id=''
  while IFS= read -r line || [ -n "$line" ]; do
    value=''
    case $line in
      \[*\])
        [ -z "$id" ] || "$1"
        id=${line#?}
        id=${id%?}
        baseurl='' metalink='' mirrorlist='' proxy='' has_credentials='' gpgcheck='' repo_gpgcheck=''
        enabled=1 fastestmirror=0 max_parallel_downloads='' is_limited='' metadata_expire='' countme=0
        ;;
      *=*)
        value=${line#*=}
        value=${value# }
        ;;
    esac
    case $value:${line%%[ =]*} in
      :*) ;;
      *:enabled) enabled=$value ;;
      *:baseurl) baseurl=$value ;;
      *:metalink) metalink=$value ;;
      *:mirrorlist) mirrorlist=$value ;;
      *:proxy) proxy=$value ;;
      *:username | *:sslclientcert) has_credentials=yes ;;
      *:gpgcheck | *:pkg_gpgcheck) gpgcheck=$value ;;
      *:repo_gpgcheck) repo_gpgcheck=$value ;;
      *:fastestmirror) fastestmirror=$value ;;
      *:metadata_expire) metadata_expire=$value ;;
      *:countme) countme=$value ;;
      *:basearch) basearch=$value ;;
      *:cachedir) cachedir=$value ;;
      *:user_agent) user_agent=$value ;;
      *:max_parallel_downloads) max_parallel_downloads=$value ;;
      "$DEFAULT_DOWNLOADS":max_downloads_per_mirror | 0:throttle | 0.0*:throttle) ;;
      *:max_downloads_per_mirror | *:throttle) is_limited=yes ;;
    esac
  done
  [ -z "$id" ] || "$1"
}

# Prints the planned setting changes for one repository. If the node has to be probed for the repository, the probe runs
# in the background, so that all repositories are probed in parallel.
# Reads the variables of `for_each_section`. Sets $changes, $at, $proxy, $usable, $results_of_last_hour,
# $results_of_last_minutes.
plan_repository() {
  [ "$enabled" = 1 ] || return 0
  # The output is separated by spaces, so it cannot represent an ID that contains white space.
  case $id in *[[:space:]]*) echo '- direct' && return 0 ;; esac
  [ -n "$results_of_last_hour" ] ||
    results_of_last_hour=$(list_results_within 60) results_of_last_minutes=$(list_results_within 10)
  changes='' at=''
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
  if [ -z "$usable" ] || ! choose_node; then
    print_changes
  elif ! load_result; then
    probe_and_print &
  elif [ -n "$at" ] && may_refresh; then
    check_and_print &
  else
    print_changes
  fi
}

# Checks whether the node can serve one repository, saves the result, and prints the repository's planned setting
# changes.
# Sets $at.
probe_and_print() {
  probe_repository || at=''
  save_result
  check_and_print
}

# Succeeds if dnf is likely to download the repository's metadata in this run. Other runs do not wait for a check of the
# node's copy: it was current when the result of the last probe was saved, which is at most an hour ago.
# Reads $is_refreshing, $metadata_expire, $cachedir, $directory.
may_refresh() {
  case $metadata_expire in [0-9] | [0-9][0-9] | [0-9][0-9][0-9] | [1-3][0-9][0-9][0-9]) return 0 ;; esac
  [ -n "$is_refreshing" ] || [ ! -e "$cachedir/$directory/repodata/repomd.xml" ]
}

# Prints the repository's planned setting changes, after checking that the node's metadata does not hide updates. Runs
# in a background process.
# Reads $id, $proxy, $cachedir. Sets $at, and the proxy variables in the environment.
check_and_print() {
  [ -z "$proxy" ] || export http_proxy="$proxy" https_proxy="$proxy"
  place=${at%%\?*}
  if [ -n "$at" ]; then
    repomd_url=${place%/}/repodata/repomd.xml${at#"$place"}
    accept_node_metadata "repository $id" "$repomd_url" print_repomd_urls "$proxy" || at=''
    # Make the next run check again while the node's copy is stale.
    if [ -z "$at" ] || [ -n "$stale_warnings" ]; then rm -f "$cachedir/imirror-$id" 2>/dev/null; fi
    printf %s "$stale_warnings" >&2
  fi
  print_changes
}

# Prints the URL of repomd.xml on each of the repository's mirrors.
# Reads $upstream_urls.
print_repomd_urls() {
  for url in $upstream_urls; do printf '%s\n' "${url%/}/repodata/repomd.xml"; done
}

# Appends an `ID KEY VALUE` line to the planned setting changes of the current repository.
# Reads $id. Sets $changes.
add_change() { # KEY VALUE
  changes="$changes$id $1 $2$newline"
}

# Prints one repository's planned setting changes in a single write, because background jobs print those of other
# repositories at the same time. Besides `ID KEY VALUE`, the plan can have these lines:
#   ID cached LIMIT list|urls URL MIRROR…  the repository's `max_parallel_downloads`, the source of its mirrors,
#                                          and its URL on the node
#   ID direct                              the repository bypasses the node
#   ID limited                             the administrator has chosen the repository's limits, or they are unknown
# Reads $at, $node, $list, $upstream_urls, $changes, $why and the repository's limits.
print_changes() {
  if [ -z "$at" ]; then
    case $list:$upstream_urls in :file:*' '*) add_change direct '' ;; :file:*) ;; *) add_change direct '' ;; esac
  else
    why="comes from $node" kind=urls
    [ -z "$list" ] || kind=list
    [ "$is_limited$max_parallel_downloads" = $DEFAULT_DOWNLOADS ] || add_change limited ''
    add_change cached "${max_parallel_downloads:-$DEFAULT_DOWNLOADS} $kind $at $upstream_urls"
    add_change metalink ''
    add_change mirrorlist ''
    # `fastestmirror` would time all servers and might rank a mirror above the node.
    [ "$fastestmirror" = 0 ] || add_change fastestmirror 0
  fi
  [ -z "${IMIRROR_CHECK:-}" ] || echo "imirror: $id $why" >&2
  printf %s "$changes"
}

# Converts the planned changes on standard input to the final `ID KEY VALUE` lines. With `raise`, also raises
# `max_parallel_downloads`. dnf applies that limit to all repositories together, and opens up to three connections for
# each base URL. `raise` therefore fails unless every download goes to the node and no mirror is the fallback of more
# than one repository. A mirror then receives no more than three connections, even if the node fails during the run.
# Sets $hosts.
apply_plan() { # [raise]
  hosts=' ' limits=''
  while read -r id key value; do
    case $key in
      '') ;;
      direct | limited) [ -z "$1" ] || return ;;
      cached)
        # shellcheck disable=SC2086
        print_base_urls "$1" $value || return
        [ -z "$1" ] || limits="$limits$id max_parallel_downloads $NODE_DOWNLOADS$newline"
        ;;
      *) printf '%s %s %s\n' "$id" "$key" "$value" ;;
    esac
  done
  printf %s "$limits"
}

# Prints a repository's `baseurl` line: the node's URL, followed by the mirrors as a fallback. dnf opens up to three
# connections per base URL, so the node's URL is repeated once for every three parallel downloads.
# Reads $id. Sets $hosts, the mirrors that are already the fallback of a repository.
print_base_urls() { # raise|'' LIMIT list|urls URL MIRROR…
  raise=$1 limit=$2 kind=$3 at=$4
  shift 4
  [ -z "$raise" ] || limit=$NODE_DOWNLOADS
  urls=$at downloads=$DEFAULT_DOWNLOADS count=0
  while [ "$downloads" -lt "$limit" ]; do urls=$urls,$at downloads=$((downloads + DEFAULT_DOWNLOADS)); done
  for url; do
    [ "$kind$count" != list3 ] || break
    host=${url#*://}
    host=${host%%[:/]*}
    case $raise:$hosts in raise:*" $host "*) if [ "$kind" = list ]; then continue; else return 1; fi ;; esac
    urls=$urls,$url hosts="$hosts$host " count=$((count + 1))
  done
  printf '%s baseurl %s\n' "$id" "$urls"
  [ "$count" -gt 0 ] || [ $# = 0 ]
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
  why='its server requires a password or a client certificate, which is never sent to a node'
  [ -z "$has_credentials" ] || return
  case $gpgcheck$repo_gpgcheck in *1*) is_signed=yes ;; *) is_signed='' ;; esac
  # A repository bypasses the cache if any of its URLs is excluded, or if it is unsigned and has any HTTPS URL.
  # Otherwise one cacheable URL is enough.
  why='the repository has no URL' usable='' repository_name=$id
  for url in $list $upstream_urls; do
    if is_cacheable "$url" "$is_signed" ${list:+list}; then usable=${usable:-$url}; fi
    case $why in "$UNSIGNED" | "$EXCLUDED") return 1 ;; esac
  done
  [ -n "$usable" ]
}

# Chooses the node when the first cacheable repository is found, and fails if there is none.
# Reads $proxy, $usable. Sets $node, and $why if it fails.
choose_node() {
  if [ -n "$proxy" ]; then require_node; else require_node "$usable"; fi
}

# Succeeds if dnf's cache directory has a recent result of probing the node for this repository. A success is valid for
# an hour, and a failure for ten minutes. Results are saved because most dnf runs download nothing and should not wait
# for a probe.
# Reads $id, $cachedir, $original, $node, $results_of_last_hour, $results_of_last_minutes. Sets $at, $upstream_urls,
# $directory.
load_result() {
  case $results_of_last_hour in *"/imirror-$id$newline"*) ;; *) return 1 ;; esac
  { IFS= read -r known && IFS= read -r directory && IFS= read -r saved_url && IFS= read -r mirrors; } \
    <"$cachedir/imirror-$id" || return
  case $known:$saved_url in
    "$countme$original:http://$node/"*) [ -e "$cachedir/$directory" ] && at=$saved_url upstream_urls=$mirrors ;;
    "$countme$original:") case $results_of_last_minutes in *"/imirror-$id$newline"*) ;; *) return 1 ;; esac ;;
    *) return 1 ;;
  esac
}

# Saves in dnf's cache directory whether the node can serve the current repository, and at which URL.
# Reads $id, $cachedir, $original, $at, $upstream_urls.
save_result() {
  [ -n "$cachedir" ] || return 0
  directory=''
  if [ -n "$at" ]; then
    # dnf uses a separate cache directory for each repository URL. Link the directory for the node's URL to the
    # directory for the upstream URL, so that dnf still finds the downloaded files when it runs without the node.
    original_directory=$id-$(print_url_hash "$original") directory=$id-$(print_url_hash "$at")
    mkdir -p "$cachedir/$original_directory" || return 0
    [ -e "$cachedir/$directory" ] || ln -s "$original_directory" "$cachedir/$directory"
  fi
  mkdir -p "$cachedir" && printf '%s\n' "$countme$original" "$directory" "$at" "$upstream_urls" \
    >"$cachedir/imirror-$id"
} 2>/dev/null

# Prints the hash that dnf uses in the names of its cache directories.
# Uses no variables.
print_url_hash() { # TEXT
  printf %s "$1" | sha256sum | cut -c 1-16
}

# Succeeds if the node can serve the repository.
# Reads $list, $node. Sets $at (the base URL on the node), $why if it fails, and for a mirror list $upstream_urls.
probe_repository() {
  if [ -z "$list" ]; then
    # Try each base URL, because the first one may be down.
    for url in $upstream_urls; do ! map_url at_node "$url" || ! serves_repomd || return 0; done
    return 1
  fi
  map_url list_at_node "$(print_counted_list)" || return
  if request_as_dnf "$place/$query"; then
    upstream_urls=$(print_mirrors)
  else
    # Some mirror lists leave $basearch for the client to expand, and the node does not know its value.
    at_node "$list" list && request_as_dnf "$at" || return
    upstream_urls=$(print_mirrors) at=''
  fi
  # shellcheck disable=SC2086
  set -- $upstream_urls
  # If the mirror list has only one mirror, request that mirror through the node instead. Its packages may be in
  # directories above the repository, which the node's /-/list/ URLs cannot address.
  { [ -n "$at" ] && [ $# -gt 1 ]; } || map_url at_node "${1:-$list}" || return
  serves_repomd
}

# Prints the URL of the mirror list, with `countme=0` if the node must not count this machine on dnf's behalf.
# Reads $list, $countme.
print_counted_list() {
  case $countme:$list in 1:*) echo "$list" ;; *\?*) echo "$list&countme=0" ;; *) echo "$list?countme=0" ;; esac
}

# Succeeds if the node serves a repomd.xml at $place.
# Reads $place, $query. Sets $answer, and $why if it fails.
serves_repomd() {
  request_as_dnf "$place/repodata/repomd.xml$query" || return
  case $answer in *'<repomd'*) ;; *) why='the node did not return a valid repomd.xml' && return 1 ;; esac
}

# Maps URL to the node with FUNCTION. Sets $at, and splits it into $place and $query, between which a file path is
# inserted.
# Reads $node. Sets $why if it fails.
map_url() { # FUNCTION URL
  "$1" "$2" || {
    why="unsupported URL scheme or format: ${2:-no URL}"
    case $2 in *[[:space:]]*) ;; http://?* | https://?*) why=$PRIVATE ;; esac
    return 1
  }
  place=${at%%\?*}
  query=${at#"$place"} place=${place%/}
}

# Prints up to 20 mirrors from the downloaded mirror list, accepting only plain URLs because they go into dnf's
# settings. `print_base_urls` chooses three of them.
# Reads $answer, $basearch.
print_mirrors() {
  printf '%s\n' "$answer" | tr -d '\r' | sed "s/\$basearch/$basearch/" |
    sed -n '/^https\{0,1\}:\/\/[A-Za-z0-9.-]\{1,\}\(:[0-9]\{1,5\}\)\{0,1\}\/[A-Za-z0-9._~%:+/-]*$/p' |
    sed 20q | tr '\n' ' '
}

# Sends a request through the repository's proxy, because dnf uses that proxy for the node too.
# Reads $proxy. Sets the variables of `request`.
request_as_dnf() { # URL
  request 10 "$1" "$proxy"
}

# Prints the paths of the saved node probe results that are less than MINUTES old.
# Reads $cachedir, $IMIRROR_CHECK.
list_results_within() { # MINUTES
  [ -n "${IMIRROR_CHECK:-}" ] || find "$cachedir" -maxdepth 1 -name 'imirror-*' -mmin "-$1" 2>/dev/null
  echo .
}

# Succeeds if the dnf process runs a command that downloads nothing or that prints URLs. Such commands should not wait
# for a node, and should show upstream URLs.
# Reads $IMIRROR_CHECK. Sets $is_refreshing if the command renews metadata that has not expired.
downloads_nothing() { # PROCESS
  [ -z "${IMIRROR_CHECK:-}" ] || return
  subcommand=''
  for word in $(tr '\0 ' '\n_' <"/proc/$1/cmdline" | sed 1d); do
    case $word in
      installed | --installed | --url | --urls | --location | --dump-*) return 0 ;;
      *'%{location}'* | *'%{remote_location}'*) return 0 ;;
      --refresh) is_refreshing=yes ;;
      # Only the first plain word is the subcommand. A later word such as `check` can be a package name.
      -* | *[!a-z-]*) ;;
      *) subcommand=${subcommand:-$word} ;;
    esac
  done
  case $subcommand in
    remove | erase | autoremove | clean | check | mark | repo | repolist | repoinfo | config-manager) ;;
    makecache | mc) is_refreshing=yes && return 1 ;;
    *) return 1 ;;
  esac
} 2>/dev/null

is_refreshing=''
! downloads_nothing "$1" || exit 0
results_of_last_hour='' bases=''
[ ! -f "$HERE/bases" ] || bases=$(cat "$HERE/bases")
plan=$(for_each_section plan_repository; wait)
changes=$(printf '%s\n' "$plan" | apply_plan raise) || changes=$(printf '%s\n' "$plan" | apply_plan '')
[ -z "$changes" ] || printf '%s\n' "$changes"

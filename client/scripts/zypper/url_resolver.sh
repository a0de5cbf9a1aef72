
# --- The URL resolver that libzypp runs for `plugin:imirror?url=URL` and `plugin:imirror?list=URL`. It returns the
# first entry of the repository's translated list that works. With `again=NUMBER`, it cycles through that entry and the
# node's entries after it. With `mirror=NUMBER`, it returns one of openSUSE's mirrors. Results are cached in the
# directory of the current run. Only the name of that directory is taken from `ZYPP_CONF`, because the full path
# resolves only in libzypp's process. PackageKit sets no variables and uses a fixed directory.
# A repository without repomd.xml under its base URL, as with `path=` or `type=yast2`, bypasses the cache.

# A path that cannot be a repository, which libzypp skips at once.
MISSING_MIRROR=dir:/dev/null

work=${ZYPP_CONF%/*}
work=${work##*/}
work=$RUN/${work:-packagekit} url='' list='' again='' mirror_number='' proxy=''
# A run's directory is named after the process of zypper.
case $work in */zypper.[0-9]*) relay_owner=${work##*.} ;; *) relay_owner=$PPID ;; esac
user_agent=$ZYPP_USER_AGENT why='no node responds' tab='	' is_signed=yes
# PackageKit keeps its results for many commands, which must not share a run.
[ -n "${IMIRROR_CHECK:-}" ] || sends_early_requests=${ZYPP_CONF:+yes}
read_uptime && search_began_at=$uptime
while IFS= read -r line && [ -n "$line" ]; do
  case $line in
    url:*) url=${line#url:} ;;
    list:*) list=${line#list:} ;;
    again:*) again=${line#again:} ;;
    mirror:*) mirror_number=${line#mirror:} ;;
    proxy:*) proxy=${line#proxy:} ;;
  esac
done
requested_url=${mirror_number:+mirrors of }$url$list
split_proxy_query "$url"
url=$plain_url

# Succeeds if the current zypper run has already resolved the same URL.
# Reads $work, $requested_url. Sets $results, which are separated by spaces, and $why.
load_result() {
  while IFS=$tab read -r known results why; do [ "$known" != "$requested_url" ] || return 0; done <"$work/results"
  return 1
} 2>/dev/null

# Ends a resolver that runs in parallel with others, if they may have caused the mirror's refusal. libzypp starts the
# resolver again when it needs the repository, and that resolver continues the same run.
# Reads $work, $requested_url, $run_id.
# shellcheck disable=SC2317,SC2329 # `node_serves` calls this function.
postpone_repository() {
  printf '%s\t%s\n' "$requested_url" "$run_id" >>"$work/postponed"
  exit 0
}

# Reads $work, $requested_url. Sets $run_id if the repository was postponed.
load_postponed_run() {
  [ ! -e "$work/postponed" ] || while IFS=$tab read -r known postponed_run; do
    [ "$known" != "$requested_url" ] || run_id=$postponed_run
  done <"$work/postponed"
}

# Chooses the node once per zypper run. After a probe has failed, the rest of the run uses no node. The chosen node is
# probed again when libzypp retries after a failed URL, and when the last probe is over a minute old, for example
# because zypper has waited at a prompt.
# Reads $work, $again, $url, $list, $proxy_query, $uptime. Sets the variables of `find_node`.
load_node() {
  [ ! -e "$work/gone" ] || return
  if read_saved_node; then
    if [ "$again" != 2 ] && { [ -n "$again" ] || [ $((uptime - ${probed_at:-0})) -lt 60 ]; }; then return; fi
    # PackageKit can run for days, and must not stay with one result.
    [ -n "$ZYPP_CONF$again" ] || rm -f "$work/results"
    if is_node "$node"; then save_node; else true >"$work/gone" && return 1; fi
  elif [ -e "$work/proxy" ] || [ -n "$proxy_query" ]; then
    find_node_for_run
  else
    find_node_for_run "$url$list"
  fi
} 2>/dev/null

# Finds the repository's base URLs, or the mirrors in its metalink or mirror list. The node is always queried for the
# list too, so that it has a copy during an outage.
# Reads $work, $url, $list, $node. Sets $mirrors, one on each line, and $is_signed.
load_mirrors() {
  mirrors=$url
  if [ -n "$list" ]; then
    if [ -n "$node" ] && node_can_stand_in "$list" && list_at_node "$list"; then
      url_of_file "$at" '' && mirrors=$(get $UPSTREAM_TIMEOUT "$file_url")
    fi
    text=$(download_list "$list") && mirrors=$text
    mirrors=$(print_mirrors "$mirrors")
  fi
  [ ! -e "$work/further-urls" ] || while IFS=$tab read -r first_url further_url has_signatures; do
    [ "$first_url" != "$url$list" ] || mirrors=$mirrors$newline$further_url is_signed=$has_signatures
  done <"$work/further-urls"
}

# Reads the variables of `run_curl`.
download_list() { # URL
  if command -v curl >/dev/null; then
    run_curl -fL -m $UPSTREAM_TIMEOUT --max-filesize 1048576 "$1"
  else
    run_wget $UPSTREAM_TIMEOUT -q -O - "$1" </dev/null
  fi
}

# Appends the mirror in $line with the repository's proxy.
# Reads $line, $proxy, $proxy_query. Sets $results.
add_upstream_url() {
  case $proxy:$proxy_query:$line in
    _none_::*\?*) results="$results $line&proxy=_none_" ;;
    _none_::*) results="$results $line?proxy=_none_" ;;
    *) results="$results $line$proxy_query" ;;
  esac
}

# Succeeds if zypper may take the node's old repomd.xml, which is TEXT. Without metadata of its own, `zypper dup` cannot
# know whether that copy would downgrade the machine. Such a copy is recorded for the wrapper's `drop_unchecked_copies`.
# Reads $work, $url, $list. Sets $kept_since.
may_use_old_copy() { # TEXT
  [ ! -e "$work/checks-for-updates" ] || return
  kept_since=''
  while IFS=$tab read -r known own_file; do
    [ "$known" = "$url$list" ] || continue
    find_latest_timestamp "$own_file"
    [ "${latest_timestamp:-0}" -le "${kept_since:-0}" ] || kept_since=$latest_timestamp
  done <"$work/own-metadata"
  [ -n "$kept_since" ] || [ ! -e "$work/may-downgrade" ] || return
  is_recent_enough "$1" || return

  IFS=$tab read -r _ own_file <"$work/own-metadata"
  record=${own_file%/raw/*}/$UNCHECKED_COPIES_FILE
  [ -z "$kept_since" ] || grep -qsx "$kept_since" "$record" || return 0
  { mkdir -p "${record%/*}" && printf '%s\n' "$latest_timestamp" >>"$record"; } || :
}

# Finds the URLs of a repository while a node responds.
# Reads $work, $mirrors, $sends_early_requests, $has_node_failed and the proxy variables.
# Sets $results, which stays empty if no entry works, and $why.
resolve_with_node() {
  why='its mirror list cannot be downloaded or has no usable mirror'
  split_lines "$mirrors" find_working_entry $REPOMD || return 0
  case $working_kind in
    kept)
      if ! may_use_old_copy "$answer"; then
        why='the node has only an old copy that this command cannot use'
        return
      fi
      print_stale_warning "$url$list" >>"$work/warnings"
      # The wrapper's `expire_unconfirmed_metadata` looks for this marker.
      true >"$RUN/zypper-unconfirmed"
      live_urls=$working_url
      ;;
    direct)
      # The mirror's `live` entry comes first and redirects, but libzypp would follow that without its proxy. If
      # that entry sends 404 or nothing, an old libzypp takes the repository for an empty directory.
      # A mirror list gets only one URL, so its packages could not leave the node.
      case $list$has_node_failed${http_proxy:-}${https_proxy:-}${HTTPS_PROXY:-}${all_proxy:-}${ALL_PROXY:-}:$live_urls in
        :http://"$node"/-/live/*"${working_url#*://}"*) ;;
        *) line=$working_url && add_upstream_url && return ;;
      esac
      ;;
  esac
  # zypper's proxy may be unable to reach the node.
  for live_url in $live_urls; do
    [ -z "${sends_early_requests:-}" ] || { name_run_in live "$live_url" && live_url=$url_with_run; }
    results="$results $live_url?proxy=_none_"
  done
  # Of the repository's own URLs, libzypp may try only the first.
  [ "$working_kind" != direct ] || { line=$working_url && add_upstream_url; }
}

# Uses the repository's own mirrors, although none is known to work. Before version 17.29, libzypp takes a `plugin:`
# URL whose server fails for an empty directory, replaces its metadata with nothing, and reports success. Such a libzypp
# therefore gets only a tested mirror, or else continues with the repository's own URLs.
# If no mirror is found after a 404, its refresh still succeeds; `/usr/bin/zypper refresh` shows the error.
# Reads $mirrors, $url, $node. Sets $results, $metadata_path, $run_id.
resolve_to_upstream() {
  if has_old_libzypp; then
    metadata_path=$REPOMD first_passing=''
    # With a node, the mirrors have already failed their test.
    if [ -z "$node" ] && [ "$mirrors" != "$url" ]; then
      choose_run_id
      find_first_passing mirror_serves <<END
$(printf '%s\n' "$mirrors" | sed -n "1,${LIVE_ENTRIES_MAX}p")
END
    fi
    [ -n "$first_passing" ] || { results=" $MISSING_MIRROR" && return; }
    mirrors=$first_passing
  fi
  for_each_line "$mirrors" add_upstream_url
}

# Succeeds before libzypp 17.29. The first two numbers in the library's name add up to the version, such as 1725.
# Uses no variables.
has_old_libzypp() {
  set +f
  set -- /usr/lib*/libzypp.so.*.*.* /usr/lib/*/libzypp.so.*.*.*
  set -f
  for library; do
    version=${library##*.so.} && version=${version%.*}
    case $version in *[!0-9.]* | *.*.*) ;; *) return $((${version%.*} + ${version#*.} >= 1729)) ;; esac
  done
  return 1
}

# Uses the node's login for a repository with a token, if that works.
# Reads $url, $is_signed. Sets $results, or $why if it fails.
resolve_with_login() {
  why=$PRIVATE
  is_cacheable_without_login "$url" "$is_signed" && node_can_stand_in "$public_url" && node_login_works "$url" &&
    results=" $at?proxy=_none_"
}

# Finds the mirrors that libzypp itself requests from openSUSE's hosts, but only for a repository with one base URL.
# libzypp never takes repomd.xml from those mirrors, because they can lag. Here they are base URLs, which it trusts, so
# they are listed only while the host serves that file.
# Reads $url. Sets $results, $metadata_path, $run_id.
resolve_opensuse_mirrors() {
  metadata_path=$REPOMD
  choose_run_id
  mirror_serves "$url" || return 0
  strings=$(download_list "${url%/}/?mirrorlist" | tr -d '\134' | tr '"' '\n')
  for_each_line "$(print_mirrors "$strings" | sed 8q)" add_upstream_url
}

# Prints the result that libzypp has requested.
# Reads $results, $again, $mirror_number, $url, $list.
print_result() {
  # shellcheck disable=SC2086
  set -- $results
  if [ -n "$mirror_number" ]; then
    if [ $# -ge "$mirror_number" ]; then shift $((mirror_number - 1)); else set -- $MISSING_MIRROR; fi
  elif [ -z "$list" ] && [ $# -gt 0 ]; then
    shift $(((${again:-1} - 1) % $#))
  fi
  printf 'RESOLVEDURL\n\n%s\0' "${1:-}"
}

set -f
# If libzypp has started this resolver, wait for the probes that the wrapper is still running in the background.
# Repeating the probes would take longer, so the wait can last almost as long as libzypp's 30-second plugin timeout.
case $ZYPP_CONF in
  /proc/*) [ ! -e "$work/resolving" ] || load_result || flock -s -w 27 "$work/resolving" true 2>/dev/null ;;
  *) [ ! -e "$work/resolving" ] || after_refusal=postpone_repository ;;
esac
if [ -n "$mirror_number" ] || ! load_node; then node=''; fi
has_chosen_node=yes
if [ -z "$node$mirror_number" ] || ! load_result; then
  results=''
  use_zypper_proxy
  if [ -n "$mirror_number" ]; then
    resolve_opensuse_mirrors
  else
    load_mirrors
    load_postponed_run
    case ${node:+node}:$url in node:*\?*) resolve_with_login ;; node:*) resolve_with_node ;; esac
    [ -n "$results" ] || resolve_to_upstream
  fi
  [ -z "$node$mirror_number" ] || printf '%s\t%s\t%s\n' "$requested_url" "${results:- }" "$why" >>"$work/results"
fi 2>/dev/null
# libzypp only logs a plugin's standard error, so write warnings to that of zypper. They wait in a file if the caller is
# the wrapper, which is a shell like this program and hides its errors.
if [ -e "$work/warnings" ] && [ "$(readlink "/proc/$PPID/exe")" != "$(readlink "/proc/$$/exe")" ]; then
  # zypper would overwrite text that is appended to its log file. See `forward_warnings` in the wrapper.
  if [ -e "$work/logged-warnings" ]; then target=$work/logged-warnings; else target=/proc/$PPID/fd/2; fi
  { cat "$work/warnings" >>"$target" && rm "$work/warnings"; } 2>/dev/null
fi
[ -z "${IMIRROR_CHECK:-}" ] || printf '%s\n' "$why" >&2
print_result

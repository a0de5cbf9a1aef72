
# --- The URL resolver that libzypp runs for `plugin:imirror?url=URL` and `plugin:imirror?list=URL`. It returns the
# repository's URL on a node if the node can serve it, and the upstream URL otherwise. Results are cached in the
# directory of the current run. Only the name of that directory is taken from `ZYPP_CONF`, because the full path
# resolves only in libzypp's process. PackageKit sets no variables and uses a fixed directory.

work=${ZYPP_CONF%/*}
work=${work##*/}
work=$RUN/${work:-packagekit} url='' list='' again='' proxy='' user_agent='ZYpp 17' why='no node responds' tab='	'
while IFS= read -r line && [ -n "$line" ]; do
  case $line in
    url:*) url=${line#url:} ;;
    list:*) list=${line#list:} ;;
    again:*) again=${line#again:} ;;
    proxy:*) proxy=${line#proxy:} ;;
  esac
done
requested_url=$url$list
split_proxy_query "$url"
url=$plain_url base_urls=''

# Succeeds if the current zypper run has already resolved the same URL.
# Reads $work, $requested_url. Sets $result, $why.
load_result() {
  while IFS=$tab read -r known result why; do [ "$known" != "$requested_url" ] || return 0; done <"$work/results"
  return 1
} 2>/dev/null

# Chooses the node once per zypper run. After a probe has failed, the rest of the run uses no node. The chosen node is
# probed again when libzypp retries after a failed URL, and when the last probe is over a minute old, for example
# because zypper has waited at a prompt.
# Reads $work, $again, $url, $list, $proxy_query. Sets $node, $is_binary_working.
load_node() {
  [ ! -e "$work/gone" ] || return
  IFS=. read -r now _ </proc/uptime
  if read -r node probed_at is_binary_working <"$work/node"; then
    if [ "$again" != 2 ] && { [ -n "$again" ] || [ $((${now:-0} - ${probed_at:-0})) -lt 60 ]; }; then return; fi
    is_node "$node"
  elif [ -e "$work/proxy" ] || [ -n "$proxy_query" ]; then
    find_node
  else
    find_node "$url$list"
  fi && printf '%s %s %s\n' "$node" "$now" "${is_binary_working:-}" >"$work/node" && return
  true >"$work/gone"
  return 1
} 2>/dev/null

# Sets $base_urls to the repository's base URLs, one on each line, if it has several. Also sets $is_signed.
# Reads $work, $url.
load_base_urls() {
  [ -e "$work/further-urls" ] || return 0
  while IFS=$tab read -r first_url further_url has_signatures; do
    [ "$first_url" != "$url" ] || base_urls=${base_urls:-$url}$newline$further_url is_signed=$has_signatures
  done <"$work/further-urls"
}

# Succeeds if the node serves the repository's repomd.xml, and that file does not hide updates. libzypp gives a
# plugin only 30 seconds, so a slow download is left to its own timeout.
# Reads $work, $node, $url, $list. Sets $at, and $why if it fails.
node_has_repository() {
  node_resolves_alike "$url$list" || return
  if [ -n "$list" ]; then list_at_node "$list"; else at_node "$url"; fi || return
  url_of_file "$at" $REPOMD
  # Wait only once in each run for a server that is silent.
  server_of "$url$list" && set -- "$server" "$work/silent-${server#*://}"
  load_base_urls
  failover_urls=$base_urls
  [ ! -e "$2" ] || [ -n "$failover_urls" ] || return 0
  node_serves "$url$list" "$file_url" 10 || choose_mirror_on_node "$at" $REPOMD || choose_working_base_url ||
    is_upstream_slow "$url$list" || return
  accept_node_metadata "$url$list" "$at" $REPOMD print_upstream_urls || return
  [ -z "$stale_warnings" ] || [ -n "$base_urls" ] || is_reachable "$1/" || true >"$2"
}

# Chooses the first base URL that works for this machine, provided that it also works through the node. Fails at once if
# the request for the first base URL has timed out, because further probes could exceed libzypp's plugin timeout.
# Reads $at, $code, $has_failover and the variables of `print_upstream_urls`. Sets $working_mirror, $at.
choose_working_base_url() {
  [ -n "${code:-}" ] && [ -n "$has_failover" ] &&
    working_mirror=$(print_working_mirror $REPOMD print_upstream_urls) && use_working_mirror_on_node "$at"
}

# Prints the repository's base URLs, or the mirrors in its metalink or mirror list.
# Reads $url, $base_urls, $list.
print_upstream_urls() {
  set -- "${base_urls:-$url}"
  printf '%s\n' "${1:-$(print_mirrors "$(run_curl -fL -m 30 "$list" || run_wget 30 -q -O - "$list")")}"
} 2>/dev/null </dev/null

# Appends `proxy=_none_` to the resolved URL, which makes libzypp bypass its proxy.
# Sets $result.
disable_proxy() {
  case $result in *\?*) result="$result&proxy=_none_" ;; *) result="$result?proxy=_none_" ;; esac
}

# Makes the repository's upstream URL the resolver's result, so that zypper bypasses the node.
# Reads $url, $list, $proxy, $proxy_query. Sets $result.
use_upstream() {
  result=${url:-$(print_upstream_urls | sed q)}$proxy_query
  [ "$proxy" != _none_ ] || [ -n "$proxy_query" ] || disable_proxy
}

# If libzypp has started this resolver, wait for the probes that the wrapper is still running in the background.
# Repeating the probes would take longer, so the wait can last almost as long as libzypp's 30-second plugin timeout.
case $ZYPP_CONF in
  /proc/*) [ ! -e "$work/resolving" ] || load_result || flock -s -w 27 "$work/resolving" true 2>/dev/null ;;
esac
if ! load_node; then
  use_zypper_proxy
  use_upstream
elif ! load_result; then
  use_zypper_proxy
  if node_has_repository; then
    [ -z "$stale_warnings" ] || printf %s "$stale_warnings" >>"$work/warnings"
    # The wrapper's `expire_unconfirmed_metadata` looks for this marker.
    [ -n "$is_confirmed" ] || true >"$RUN/zypper-unconfirmed"
    # Connect to the node directly, because zypper's proxy may be unable to reach it.
    result=$at
    disable_proxy
  else
    use_upstream
  fi
  printf '%s\t%s\t%s\n' "$requested_url" "$result" "$why" >>"$work/results"
fi 2>/dev/null
# libzypp only logs a plugin's standard error, so write warnings to that of zypper. They wait in a file if the caller is
# the wrapper, which is a shell like this program and hides its errors.
if [ -e "$work/warnings" ] && [ "$(readlink "/proc/$PPID/exe")" != "$(readlink "/proc/$$/exe")" ]; then
  { cat "$work/warnings" >>"/proc/$PPID/fd/2" && rm "$work/warnings"; } 2>/dev/null
fi
[ -z "${IMIRROR_CHECK:-}" ] || printf '%s\n' "$why" >&2
printf 'RESOLVEDURL\n\n%s\0' "$result"

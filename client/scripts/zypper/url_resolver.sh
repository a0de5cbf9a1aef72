
# --- The URL resolver that libzypp runs for `plugin:imirror?url=URL` and `plugin:imirror?list=URL`. It returns the
# repository's URL on a node if the node can serve it, and the upstream URL otherwise. Results are cached in the
# directory of the current run. Only the name of that directory is taken from `ZYPP_CONF`, because the full path
# resolves only in libzypp's process. PackageKit sets no variables and uses a fixed directory.

folder=${ZYPP_CONF%/*}
folder=${folder##*/}
folder=$RUN/${folder:-packagekit} url='' list='' again='' proxy='' user_agent='ZYpp 17' why='no node responds'
while IFS= read -r line && [ -n "$line" ]; do
  case $line in
    url:*) url=${line#url:} ;;
    list:*) list=${line#list:} ;;
    again:*) again=${line#again:} ;;
    proxy:*) proxy=${line#proxy:} ;;
  esac
done
tab=$(printf '\t')

# Sets $place and $why from an earlier result for the same URL, if there is one.
recall() {
  while IFS=$tab read -r asked place why; do [ "$asked" != "$url$list" ] || return 0; done <"$folder/places"
  return 1
} 2>/dev/null

# Sets $node. Once a probe has failed, the rest of the run uses no node. A working node is probed again after a URL has
# failed, and after a minute, for example when zypper has waited at a prompt.
choose_node() {
  [ ! -e "$folder/gone" ] || return
  if read -r node <"$folder/node"; then
    if [ "$again" != 2 ] && { [ -n "$again" ] || [ -z "$(find "$folder/node" -mmin +0)" ]; }; then return; fi
    is_node "$node"
  else
    find_node
  fi && printf '%s\n' "$node" >"$folder/node" && return
  true >"$folder/gone"
  return 1
} 2>/dev/null

has_repository() {
  if [ -n "$list" ]; then list_at_node "$list"; else at_node "$url"; fi || return
  index=${at%%\?*}
  index=${index%/}/repodata/repomd.xml${at#"${at%%\?*}"}
  request 2 "$index" || { [ -z "$code" ] && gets_to "$url$list" && request 10 "$index"; }
}

# Prints the first mirror in the metalink or mirror list.
find_mirror() {
  { curl -qgfs -m 30 "$list" || timeout 30 wget -q -O - "$list"; } 2>/dev/null | sed 's/[<> ]/\
/g' | sed -n '/^https\{0,1\}:/{s,repodata/repomd.xml$,,;p;q;}'
}

without_proxy() {
  case $place in *\?*) place="$place&proxy=_none_" ;; *) place="$place?proxy=_none_" ;; esac
}

use_own() {
  place=${url:-$(find_mirror)}
  [ "$proxy" != _none_ ] || without_proxy
}

if ! choose_node; then
  use_own
elif ! recall; then
  if has_repository; then
    # zypper's proxy may be unable to reach the node.
    place=$at
    without_proxy
  else
    use_own
  fi
  printf '%s\t%s\t%s\n' "$url$list" "$place" "$why" >>"$folder/places"
fi 2>/dev/null
[ -z "${IMIRROR_CHECK:-}" ] || printf '%s\n' "$why" >&2
printf 'RESOLVEDURL\n\n%s\0' "$place"

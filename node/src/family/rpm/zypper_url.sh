
# --- libzypp runs this for the base URLs `plugin:imirror?url=URL` and `plugin:imirror?list=URL` in the copies that our zypper makes. It names
# the place at a node, if one has the repository now, and else its own. What it finds out counts for the run, whose folder `ZYPP_CONF` names
# by a path that is for libzypp's process alone. PackageKit has no variables.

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

recall() { # the place that was found before
  while IFS=$tab read -r asked place why; do [ "$asked" != "$url$list" ] || return 0; done <"$folder/places"
  return 1
} 2>/dev/null

# A node that is gone is not waited for again. One that was there is asked again after a minute, as at a prompt, and when a URL has failed.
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

# The first of a metalink or a mirror list.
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
    # zypper's proxy may have no way to the node.
    place=$at
    without_proxy
  else
    use_own
  fi
  printf '%s\t%s\t%s\n' "$url$list" "$place" "$why" >>"$folder/places"
fi 2>/dev/null
[ -z "${IMIRROR_CHECK:-}" ] || printf '%s\n' "$why" >&2
printf 'RESOLVEDURL\n\n%s\0' "$place"

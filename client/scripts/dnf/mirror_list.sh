
# --- dnf ignores or ranks last a base URL beside a metalink or mirror list. It therefore gets a local copy of the list
# with the node as the first mirror. An old copy would hide updates, so a run gets a new copy or the original URL.

# Maps a repository with a list to the node, and renews the copy of the list. Without a new copy, this fails unless no
# mirror works for this machine either. The node is then the repository's only source.
# Reads $list, $countme, $basearch, $releasever. Sets $at, $upstream_urls, $list_key, $list_copy, and $why on failure.
map_list() {
  is_cacheable "$list" yes list && list_at_node "$list" || return
  # The node sends dnf's weekly `countme` request, unless the URL forbids it.
  case $countme:$at in 1:*) ;; *\?*) at="$at&countme=0" ;; *) at="$at?countme=0" ;; esac
  base_urls=$upstream_urls list_on_node=$at
  map_list_within $UPSTREAM_TIMEOUT 10 && return
  # The short timeouts suit a machine without internet access. Before bypassing the cache, allow dnf's own timeout.
  [ -z "$list_text" ] && server_of "$list" && node_reaches "$server" && map_list_within 30 30
}

# Makes one attempt for `map_list`.
# Reads $list_on_node, $base_urls and the variables of `map_list`. Sets those of `map_list`, $list_text and
# $freshness_probe.
map_list_within() { # CONNECT_SECONDS SECONDS
  # The node is queried while this machine downloads the list. In $lists, a `|` separates the two results.
  # A final dot protects the newlines at the end of the list, which dnf saves in its cache.
  lists=$(query_node_for_list "$2" | {
    text=$(run_curl -fL --connect-timeout "$1" -m "$2" --max-filesize 1048576 "$list" && printf .) || text=''
    cat && printf '|%s' "$text"
  })
  node_mirrors=${lists%%|*} list_text=${lists#*|} list_text=${list_text%.}
  url_of_file "$list_on_node" $REPOMD
  case $node_mirrors in *' current') freshness_probe="current $file_url" ;; esac
  why='its mirror list cannot be downloaded or has no usable mirror'
  [ -n "$list_text" ] || case $node_mirrors in
    '') return 1 ;;
    *://*) answer=$node_mirrors ;;
    # The node skips mirrors whose URL contains a variable, so read the list itself through the node.
    *) at_node "$list" list && request 10 "$at" || return ;;
  esac
  upstream_urls=$(print_mirrors "${list_text:-$answer}")
  case $upstream_urls in
    *\$*) upstream_urls=$(echo "$upstream_urls" | sed "s/\$basearch/$basearch/g; s|\$releasever|$releasever|g") ;;
  esac
  # shellcheck disable=SC2086
  node_resolves_alike $upstream_urls || return
  at=$list_on_node
  # Name the first mirror if the node has an outdated list. Do the same for a single mirror, whose packages may be in
  # directories above the repository, which the node's /-/list/ URLs cannot address.
  first=${upstream_urls%%"$newline"*}
  { [ "$first" != "$upstream_urls" ] && node_knows_a_listed_mirror; } || at_node "$first" || return
  if [ -n "$list_text" ]; then write_list_copy; return; fi
  ! print_working_mirror $REPOMD echo "$upstream_urls" >/dev/null && upstream_urls=$base_urls
}

# Prints the mirrors in the node's version of the list, and the HTTP status of that request. Appends `current` if the
# node serves a current repomd.xml from those mirrors, which saves a probe after the list has arrived.
# Reads $list_on_node and the variables of `request`. Sets $at, $mirrors and those of `request`.
query_node_for_list() { # SECONDS
  at=$list_on_node mirrors=''
  url_of_file "$at" ''
  ! request "$1" "$file_url" || mirrors=$(print_mirrors "$answer")
  printf %s "${mirrors:+$mirrors$newline}$code"
  # dnf requests a list's only mirror by that mirror's own URL, so a probe of the list's URL would be wasted.
  case $mirrors in *"$newline"*) ;; *) return ;; esac
  serves_repomd 2 && probe_node "/-/freshness${file_url#"http://$node"}" && printf ' current'
}

# Succeeds if the node's version of the list shares a mirror with this machine's.
# Reads $node_mirrors, $upstream_urls.
node_knows_a_listed_mirror() {
  for mirror in $node_mirrors; do
    case $newline$upstream_urls$newline in *"$newline$mirror$newline"*) return 0 ;; esac
  done
  return 1
}

# Succeeds if `map_list` got no list because of an outage, in which the node confirms its copy against an old metalink.
# A machine that has never had a copy of the list may just have no internet access, so the node decides in that case.
# Reads $id, $list, $list_text, $cachedir.
is_list_server_down() {
  [ -n "$list" ] && [ -z "$list_text" ] || return
  [ -e "$cachedir/imirror-$(print_url_hash "$id $list").list" ] || { server_of "$list" && ! node_reaches "$server"; }
}

# Writes the list with the node as its first mirror. `dnf-cache` recognises the node's entries by their comments.
# Reads $list, $list_text, $metalink, $at, $cachedir. Sets $list_key, $list_copy, and $why if it fails.
write_list_copy() {
  why="a copy of its mirror list cannot be written to $cachedir"
  case $cachedir in '' | *[!A-Za-z0-9/._@+-]*) return 1 ;; esac
  list_copy=$cachedir/imirror-$(print_url_hash "$id $list").list
  # dnf also reads a `mirrorlist` as a metalink if its URL contains that word.
  if [ -n "$metalink" ] || case $list$list_text in *metalink*'<metalink'*) ;; *) false ;; esac; then
    list_key=metalink url=$(printf %s "$at" | sed -e 's/&/&amp;/g' -e 's/[\\&|]/\\&/g')
    repeat_for_connections "<url protocol=\"http\" type=\"http\" preference=\"100\">$url</url>"
    list_text=$(printf %s. "$list_text" | sed "s|<resources[^>]*>|&\\n$repeated<!-- imirror -->\\n|")
    list_text=${list_text%.}
  else
    repeat_for_connections "# imirror$newline$at$newline"
    list_key=mirrorlist list_text=$repeated$list_text
  fi
  [ -d "$cachedir" ] || mkdir -p "$cachedir"
  printf %s "$list_text" >"$list_copy.$$" && mv -f "$list_copy.$$" "$list_copy"
} 2>/dev/null

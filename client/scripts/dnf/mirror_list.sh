
# --- dnf ignores or ranks last a base URL beside a metalink or mirror list. It therefore gets a local copy of the list
# with the node's entries. An old copy would hide updates, so a run gets a new copy or the original URL.

# Maps a repository with a list to the node, and renews the copy of the list. Without a new copy, this fails unless no
# mirror works for this machine either. The node is then the repository's only source.
# Reads $list, $countme, $basearch, $releasever. Sets $entries, $upstream_urls, $list_key, $list_copy, the variables
# of `use_list_entry` and `use_only_node`, and $why on failure.
map_list() {
  is_cacheable "$list" yes list && list_at_node "$list" || return
  # The node sends dnf's weekly `countme` request only if the URL has `countme=1`.
  case $at in *\?*) at="$at&countme=" ;; *) at="$at?countme=" ;; esac
  case $countme in 1) at=${at}1 ;; *) at=${at}0 ;; esac
  base_urls=$upstream_urls list_on_node=$at
  if find_saved_list; then
    map_list_within 2 2
    return
  fi
  map_list_within $UPSTREAM_TIMEOUT 10 && return
  # The short timeouts suit a machine without internet access. Before bypassing the cache, allow dnf's own timeout.
  [ -z "$list_text" ] && server_of "$list" && node_reaches "$server" && map_list_within 30 30
}

# Succeeds if dnf has loaded its metadata, and has saved the list with it. dnf then needs the list only if it
# downloads a package from this repository, so the saved one replaces a list that is slow or fails.
# Reads $stage, $cachedir, $id, $list. Sets $saved_list, which is empty if it fails.
find_saved_list() {
  saved_list=''
  [ "$stage" = packages ] && find_url_hash "$list" || return
  for file in "$cachedir/$id-$url_hash/metalink.xml" "$cachedir/$id-$url_hash/mirrorlist"; do
    # An interrupted run can leave the node's entries in the file.
    if [ -s "$file" ] && ! grep -q -e '^# imirror$' -e '<!-- imirror -->' "$file"; then saved_list=$file; fi
  done
  [ -n "$saved_list" ]
}

# Makes one attempt for `map_list`.
# Reads $list_on_node, $base_urls, $saved_list and the variables of `map_list`. Sets those of `map_list`, and $list_text.
map_list_within() { # CONNECT_SECONDS SECONDS
  # The node is queried while this machine downloads the list. In $lists, a `|` separates the two results.
  # A final dot protects the newlines at the end of the list, which dnf saves in its cache.
  url_of_file "$list_on_node" ''
  lists=$(print_response "$2" "$file_url" | {
    text=$(! is_site_offline && exec_curl -fL --connect-timeout "$1" -m "$2" --max-filesize 1048576 -w . "$list") ||
      text=$([ -n "$saved_list" ] && cat "$saved_list" && echo .) || text=''
    print_node_mirrors && printf '|%s' "$text"
  })
  node_mirrors=${lists%%|*} list_text=${lists#*|} list_text=${list_text%.}
  why='its mirror list cannot be downloaded or has no usable mirror'
  [ -n "$list_text" ] || case $node_mirrors in
    '') return 1 ;;
    *://*) answer=$node_mirrors ;;
    # The node skips mirrors whose URL contains a variable, so read the list itself through the node.
    *) at_node "$list" list && request 10 "$at" || return ;;
  esac
  find_mirrors "${list_text:-$answer}"
  upstream_urls=$listed_mirrors
  case $upstream_urls in
    *\$*) upstream_urls=$(echo "$upstream_urls" | sed "s/\$basearch/$basearch/g; s|\$releasever|$releasever|g") ;;
  esac
  # A metalink's mirrors need no DNS queries, because its checksum applies. `for_each_entry` looks up those of a list.
  # shellcheck disable=SC2086
  compare_hosts $upstream_urls || return

  # dnf also reads a `mirrorlist` as a metalink if its URL contains that word.
  case $list$list_text in *metalink*'<metalink'*) list_key=metalink ;; *) list_key=mirrorlist ;; esac
  [ -z "$metalink" ] || list_key=metalink
  [ -n "$upstream_urls" ] || return
  list_entry=''
  # A service can request another release with the same settings, so it needs the URL of the list too. The node then
  # chooses the mirror without a checksum, so one that lags can delay updates.
  [ "$list_key$is_service" = mirrorlist ] || use_list_entry || return
  [ -n "$list_text" ] || { use_only_node; return; }
  [ -n "$list_entry" ] || split_lines "$upstream_urls" translate_mirrors || return
  write_list_copy
}

# Lets the node choose among the list's mirrors. A metalink's checksum makes them equivalent.
# Reads $list_on_node, $upstream_urls, $node_mirrors, $is_service. Sets $list_entry, $entries.
use_list_entry() {
  at=$list_on_node
  state_repomd_digest
  state_first_mirror
  # This keeps the node from serving an old copy under the list's URL, which already has a query.
  [ -z "$is_service" ] || at="$at&imirror-repomd=current"
  # Name the first mirror if the node has an outdated list. Do the same for a single mirror, whose packages may be in
  # directories above the repository, which the node's /-/list/ URLs cannot address.
  first=${upstream_urls%%"$newline"*}
  { [ "$first" != "$upstream_urls" ] && node_knows_a_listed_mirror; } || live_at_node "$first" || return
  list_entry=$at
  repeat_for_connections "$at" && entries=$repeated
}

# Adds the digest of the metalink's newest repomd.xml to the node's URL. A node with that version then does not download
# the metalink too. Without a stage, the URL could outlive this command. A saved metalink can be outdated.
# Reads $stage, $saved_list, $list_key, $list_text. Sets $at.
state_repomd_digest() {
  newest=${list_text%%'<mm0:alternates'*}
  case ${stage:+hook}$saved_list:$list_key:$newest in hook:metalink:*'<hash type="sha256">'*) ;; *) return 0 ;; esac
  newest=${newest#*'<hash type="sha256">'} && newest=${newest%%<*}
  case ${#newest}:$newest in 64:*[!0-9a-f]*) return 0 ;; 64:*) ;; *) return 0 ;; esac
  case $at in *\?*) at="$at&imirror-repomd=$newest" ;; *) at="$at?imirror-repomd=$newest" ;; esac
}

# Adds the first mirror of this machine's metalink to the node's URL. The node then serves an alternate only from that
# mirror, because another one may lag. Otherwise dnf gets the newest version, or continues with its own mirrors.
# The setup's test names no mirror, because indexes and packages are cached even if the node refuses an alternate.
# Reads $list_key, $list_text, $upstream_urls, $IMIRROR_CHECK. Sets $at, $server.
state_first_mirror() {
  [ "$list_key${IMIRROR_CHECK:-}" = metalink ] && [ -n "$list_text" ] || return 0
  server_of "${upstream_urls%%"$newline"*}"
  # The port tells a host's HTTP and HTTPS entries apart, because only one of them may work.
  case $server in *://*:*) ;; https:*) server=$server:443 ;; *) server=$server:80 ;; esac
  case ${server#*://} in *[!A-Za-z0-9._:-]*) server='' ;; esac
  at="$at&imirror-mirror=${server#*://}"
}

# Makes the node the only source of a repository whose list this machine cannot download. Fails if a mirror works for
# this machine, because dnf must then not lose the metalink's checksum. The metadata is an old copy unless a mirror works
# for the node.
# Reads $upstream_urls, $base_urls, $list_entry.
# Sets $entries, $upstream_urls, $kept_since, and $run_id to `-` for an old copy.
use_only_node() {
  metadata_path=$REPOMD
  ! printf '%s\n' "$upstream_urls" | sed 8q | find_first_passing mirror_serves || return
  limit_old_copies
  # The list can have another order each time, so begin with the mirrors that this machine has used.
  find_list_copy_path
  earlier_mirrors=$(print_mirrors "$(sed '/^# imirror$/{N;d;}' "$list_copy_path" 2>/dev/null)" | sed 4q)
  [ -z "$list_entry" ] || earlier_mirrors=''
  split_lines "$earlier_mirrors$newline$upstream_urls" find_working_entry $REPOMD
  # Unlike the list's own URL on the node, a `live` entry never serves an old copy.
  case $working_kind:$list_entry in
    kept: | "kept:http://$node/-/live/"*) entries=$working_url ;;
    *) use_list_entry || return ;;
  esac
  if [ "$working_kind" != live ]; then
    url_of_file "${entries%% *}" $REPOMD
    request $NODE_TIMEOUT "$file_url" && is_recent_enough "$answer" || return
    print_stale_warning "repository $id" >&2
    run_id=-
  fi
  entries=$entries${base_urls:+ $base_urls} upstream_urls=$base_urls
}

# Prints the mirrors in the node's response on standard input, and its HTTP status.
# Sets $answer, $code, $listed_mirrors.
print_node_mirrors() {
  answer=''
  while [ ${#answer} -lt 65536 ] && { read -r line || [ -n "$line" ]; }; do answer=$answer$line$newline; done
  find_status
  [ "$code" != 200 ] || print_mirrors "$answer"
  printf %s "$code"
}

# Succeeds if the node's version of the list shares a mirror with this machine's.
# Reads $node_mirrors, $upstream_urls.
node_knows_a_listed_mirror() {
  for mirror in $node_mirrors; do
    case $newline$upstream_urls$newline in *"$newline$mirror$newline"*) return 0 ;; esac
  done
  return 1
}

# Reads $cachedir, $id, $list. Sets $list_copy_path.
find_list_copy_path() {
  find_url_hash "$id $list"
  list_copy_path=$cachedir/imirror-$url_hash.list
}

# Inserts the node's entries at the start of each `resources` element.
# Reads $entries. Sets $list_text.
add_entries_to_metalink() {
  elements=''
  for url in $entries; do
    replace_all "$url" '&' '&amp;'
    elements="$elements<url protocol=\"http\" type=\"http\" preference=\"100\">$replaced</url>"
  done

  rest=$list_text list_text=''
  while :; do
    case $rest in *'<resources'*'>'*) ;; *) break ;; esac
    before=${rest%%'<resources'*} && rest=${rest#"$before"}
    list_text="$list_text$before${rest%%>*}>$newline$elements<!-- imirror -->$newline" rest=${rest#*>}
  done
  list_text=$list_text$rest
}

# Writes the list with the node's entries. `dnf-cache` recognises the added entries by their comments.
# Reads $list_key, $list_text, $list_entry, $cachedir and the variables of `translate_mirrors`.
# Sets $list_copy, and $why if it fails.
write_list_copy() {
  why="a copy of its mirror list cannot be written to $cachedir"
  case $cachedir in '' | *[!A-Za-z0-9/._@+-]*) return 1 ;; esac
  find_list_copy_path
  list_copy=$list_copy_path first_lines='' last_lines=''
  if [ "$list_key" = metalink ]; then
    add_entries_to_metalink
  else
    # The list's own lines take the place of the mirrors between the last `live` entry and the old copy.
    urls=${entries% "${kept_url:--} "*} last_node_url=${urls##*"http://$node/"}
    # shellcheck disable=SC2086
    first_lines=$(printf '# imirror\n%s\n' ${urls%"$last_node_url"}${last_node_url%% *})$newline
    [ -n "$list_entry" ] || last_lines=$(printf '\n# imirror\n%s' "$kept_url" "$last_mirror")$newline
  fi
  [ -d "$cachedir" ] || mkdir -p "$cachedir"
  printf %s "$first_lines$list_text$last_lines" >"$list_copy.$$" && mv -f "$list_copy.$$" "$list_copy"
} 2>/dev/null


# --- Shared by all imirror shell programs: stale metadata. A node that cannot revalidate a repository's metadata serves
# its old copy. That would hide updates from a machine that can reach the repository itself, so upstream is tried first.

STALE='the node has only an old copy of its metadata'
stale_warnings='' is_confirmed='' failover_urls='' has_failover=''
# Upstream works if it accepts a connection within two seconds and responds within this many. apt/freshness.pl
# implements the same rule.
UPSTREAM_TIMEOUT=5

# Succeeds if a repository may use its metadata file PATH from the node: the copy under NODE_URL or that of another of
# the $failover_urls is current, or upstream fails too. COMMAND prints the repository's mirrors.
# Reads $node, $IMIRROR_CHECK and the variables of `choose_mirror_on_node`. Sets $is_confirmed, $at if it chooses another
# mirror, and $why if it fails. Appends to $stale_warnings if it accepts a stale copy.
accept_node_metadata() { # NAME NODE_URL PATH COMMAND…
  url_of_file "$2" "$3"
  has_stale_metadata "$1" "$file_url" || return 0
  if choose_mirror_on_node "$2" "$3" && [ "$at" != "$2" ]; then
    url_of_file "$at" "$3"
    has_stale_metadata "$1" "$file_url" || return 0
  fi
  if ! working_mirror=$(shift 2 && print_working_mirror "$@"); then
    warn_of_stale_metadata "$1"
    return 0
  fi
  why=$STALE
  use_working_mirror_on_node "$2" || return
  url_of_file "$at" "$3"
  ! has_stale_metadata "$1" "$file_url" || { why=$STALE && return 1; }
}

# Succeeds if the node gets the current metadata from a mirror that works for this machine. A silent mirror can end the
# search of `choose_mirror_on_node` before it reaches the working mirror.
# Reads $working_mirror, $has_failover and the variables of `print_current_mirror`. Sets $at.
use_working_mirror_on_node() { # FAILED_NODE_URL
  [ -n "$has_failover" ] && printf '%s\n' "$working_mirror" | (print_current_mirror "$1") >/dev/null &&
    at_node "$working_mirror"
}

# Reads $node, $IMIRROR_CHECK. Appends a warning to $stale_warnings.
warn_of_stale_metadata() { # NAME [REASON]
  [ -n "${IMIRROR_CHECK:-}" ] || stale_warnings="${stale_warnings}imirror: warning: $1 ${2:-is unavailable}, so an old \
copy of its metadata from $node is used. Updates may be missing.$newline"
}

# Succeeds if the node reports that its copy of the metadata is stale. A node of an earlier version responds with 404.
# Reads $freshness_probe and the variables of `probe_node`. Sets those of `request`, and $is_confirmed unless the copy
# may be old. May append to $stale_warnings.
has_stale_metadata() { # NAME NODE_URL
  freshness_path=/-/freshness${2#"http://$node"} is_confirmed=yes
  case $freshness_probe in
    "current $2") return 1 ;;
    "unconfirmed $2") ;;
    *) ! probe_node "$freshness_path" || return ;;
  esac
  request 10 "http://$node$freshness_path"
  case $code in '' | 409 | 502) is_confirmed='' ;; esac
  [ "$code" != 409 ] || warn_of_stale_metadata "$1" 'has an update that is not fully cached yet'
  [ "$code" = 502 ]
}

# The number of a repository's mirrors that are tried through the node. apt/mirror_lists.pl has the same limit.
FAILOVER_URLS_MAX=8

# Chooses among the $failover_urls after the mirror at NODE_URL has failed: the first from which the node gets the
# current version of PATH, or else the one with the most recent copy. Fails if the repository has only one mirror, or the
# node has no copy.
# Reads $is_signed, $node. Sets $has_failover, $mirror, and $at to its URL on the node. Clears $failover_urls, so that
# it runs once.
choose_mirror_on_node() { # NODE_URL PATH
  candidates=$(printf '%s\n' "$failover_urls" | tr ' ' '\n' | sed ${FAILOVER_URLS_MAX}q)
  failover_urls='' metadata_path=$2
  case $candidates in *"$newline"*) has_failover=yes ;; *) return 1 ;; esac
  best_mirror=$(printf '%s\n' "$candidates" | print_current_mirror "$1") ||
    best_mirror=$(printf '%s\n' "$candidates" | print_mirror_of_latest_copy)
  [ -n "$best_mirror" ] && mirror=$best_mirror && at_node "$mirror"
}

# Succeeds if a mirror's metadata may be requested from the node.
# Reads $metadata_path, $is_signed. Sets $at, and $file_url to the metadata's URL on the node.
locate_metadata_on_node() { # BASE_URL
  is_cacheable "$1" "${is_signed:-}" && node_resolves_alike "$1" && at_node "$1" && url_of_file "$at" "$metadata_path"
}

# Reads mirrors from standard input, and prints the first from which the node gets the current metadata, or fails. They
# are tried one at a time, because a copy that no client uses must not become the most recent one. A silent mirror ends
# the search, which would otherwise take too long during an outage.
# Reads and sets the variables of `locate_metadata_on_node` and `has_stale_metadata`.
print_current_mirror() { # FAILED_NODE_URL
  while read -r candidate; do
    if ! locate_metadata_on_node "$candidate" || [ "$at" = "$1" ]; then continue; fi
    request $UPSTREAM_TIMEOUT "$file_url"
    case $code:$answer in
      :*) break ;;
      *'<html'* | *'<HTML'*) ;;
      200:*) has_stale_metadata "$candidate" "$file_url" || { printf '%s\n' "$candidate" && return; } ;;
    esac
  done
  return 1
}

# Reads mirrors from standard input, and prints the one whose stale copy was revalidated most recently, if there is any.
# Reads the variables of `locate_metadata_on_node`.
print_mirror_of_latest_copy() {
  position=0
  while read -r candidate; do
    position=$((position + 1))
    locate_metadata_on_node "$candidate" && ! request 10 "http://$node/-/freshness${file_url#"http://$node"}" &&
      revalidated_at=$(printf '%s\n' "$answer" | grep -i '^ *imirror-revalidated-at:') &&
      printf '%s %s %s\n' "${revalidated_at##* }" $position "$candidate" &
  done | sort -k 1,1nr -k 2,2n | sed -n '1s/^[0-9]* [0-9]* //p'
}

# Prints the first of the mirrors that COMMAND prints from which this machine can download PATH without a node, or
# fails. Usually one of the first few works, so only those are probed at first.
# Sets $metadata_path.
print_working_mirror() { # PATH COMMAND…
  metadata_path=$1
  shift
  "$@" | tr ' ' '\n' | { find_first_passing mirror_serves 8 && printf '%s\n' "$first_passing"; }
}

# Succeeds if a mirror begins to send the metadata to this machine in time.
# Reads $metadata_path, the variables of `run_curl`, and the proxy variables in the environment.
mirror_serves() { # BASE_URL
  url_of_file "$1" "$metadata_path"
  if command -v curl; then
    [ "$(run_curl -fL --connect-timeout 2 -m $UPSTREAM_TIMEOUT -r 0-0 "$file_url" | head -c 1 | wc -c)" = 1 ]
  else
    run_wget $UPSTREAM_TIMEOUT -q --spider ${user_agent:+-U "$user_agent"} "$file_url"
  fi
}


# --- Shared by all imirror shell programs: stale metadata. A node that cannot revalidate a repository's metadata serves
# its old copy. That would hide updates from a machine that can reach the repository itself, so upstream is tried first.

STALE='the node has only an old copy of its metadata'
stale_warnings='' is_confirmed=''
# Upstream works if it accepts a connection within two seconds and responds within this many. apt/freshness.pl
# implements the same rule.
UPSTREAM_TIMEOUT=5

# Succeeds if a repository may use its metadata file PATH under NODE_URL: the node's copy is current, or upstream fails
# too. COMMAND prints the repository's mirrors.
# Reads $node, $IMIRROR_CHECK. Sets $is_confirmed, and $why if it fails. Appends to $stale_warnings if it accepts a
# stale copy.
accept_node_metadata() { # NAME NODE_URL PATH COMMAND…
  url_of_file "$2" "$3"
  has_stale_metadata "$1" "$file_url" || return 0
  ! (shift 2 && print_working_mirror "$@") >/dev/null || { why=$STALE && return 1; }
  warn_of_stale_metadata "$1"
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

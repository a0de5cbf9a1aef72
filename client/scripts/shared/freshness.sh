
# --- Shared by all imirror shell programs: stale metadata. A node that cannot revalidate a repository's metadata serves
# its old copy. That would hide updates from a machine that can reach the repository itself, so upstream is tried first.

STALE='the node has only an old copy of its metadata'
stale_warnings=''

# Succeeds if a repository may use the metadata at NODE_URL: the node's copy is current, or upstream fails too. FUNCTION
# prints the URLs of the same file on the repository's mirrors. PROXY is as for `request`.
# Reads $node, $IMIRROR_CHECK. Sets $why if it fails. Appends to $stale_warnings if it accepts a stale copy.
accept_node_metadata() { # NAME NODE_URL FUNCTION [PROXY]
  has_stale_metadata "$2" ${4+"$4"} || return 0
  if "$3" | any_mirror_serves; then
    why=$STALE
    return 1
  fi
  [ -n "${IMIRROR_CHECK:-}" ] || stale_warnings="${stale_warnings}imirror: warning: $1 is unavailable, so an old copy \
of its metadata from $node is used. Updates may be missing.$newline"
}

# Succeeds if the node reports that its copy of the metadata is stale. A node of an earlier version responds with 404.
# Reads $freshness_probe and the variables of `probe_node`. Sets the variables of `request`.
has_stale_metadata() { # NODE_URL [PROXY]
  freshness_path=/-/freshness${1#"http://$node"}
  case $freshness_probe in
    "current $1") return 1 ;;
    "unconfirmed $1") ;;
    *) [ -n "${2:-}" ] || ! probe_node "$freshness_path" || return ;;
  esac
  request 10 "http://$node$freshness_path" ${2+"$2"}
  [ "$code" = 502 ]
}

# Succeeds if this machine can download one of the first three URLs on standard input.
# Reads the variables of `mirror_serves`.
any_mirror_serves() {
  sed 3q | {
    while IFS= read -r mirror_url; do ! mirror_serves "$mirror_url" || echo yes & done
    wait
  } | grep -q yes
}

# Succeeds if this machine can download URL without a node.
# Reads $user_agent and the proxy variables in the environment.
mirror_serves() { # URL
  if command -v curl >/dev/null; then
    curl -qgfsL --connect-timeout 2 -m 10 -r 0-0 ${user_agent:+-A "$user_agent"} -o /dev/null "$1"
  else
    run_wget 5 -q --spider ${user_agent:+-U "$user_agent"} "$1"
  fi
} </dev/null >/dev/null 2>&1

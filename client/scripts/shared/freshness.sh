
# --- Shared by all imirror shell programs: stale metadata. A node that cannot revalidate a repository's metadata serves
# its old copy. That would hide updates from a machine that can reach the repository itself, so upstream is tried first.

STALE='the node has only an old copy of its metadata'
stale_warnings=''
# Upstream works if it accepts a connection within two seconds and responds within this many, which is as long as a node
# waits before it serves a stale copy. apt/freshness.pl implements the same rule.
UPSTREAM_TIMEOUT=5

# Succeeds if a repository may use the metadata at NODE_URL: the node's copy is current, or upstream fails too. FUNCTION
# prints the URLs of the same file on the repository's mirrors. PROXY is as for `request`.
# Reads $node, $IMIRROR_CHECK. Sets $why if it fails. Appends to $stale_warnings if it accepts a stale copy.
accept_node_metadata() { # NAME NODE_URL FUNCTION [PROXY]
  has_stale_metadata "$2" ${4+"$4"} || return 0
  ! find_working_url "$3" || { why=$STALE && return 1; }
  warn_of_stale_metadata "$1"
}

# Reads $node, $IMIRROR_CHECK. Appends a warning to $stale_warnings.
warn_of_stale_metadata() { # NAME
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

# Finds the first URL that FUNCTION prints and that this machine can download without a node. Usually one of the first
# few works, so only those are probed at first.
# Sets $working_url, which is empty if it fails.
find_working_url() { # FUNCTION
  working_url=$(
    set -f
    # shellcheck disable=SC2046
    set -- $("$1")
    batch=8
    while [ $# -gt 0 ]; do
      probes=''
      while [ $# -gt 0 ] && [ $((batch -= 1)) -ge 0 ]; do
        (exec >/dev/null 2>&1 && mirror_serves "$1") &
        probes="$probes $!:$1" && shift
      done
      for probe in $probes; do ! wait "${probe%%:*}" || { printf %s "${probe#*:}" && exit; }; done
      batch=64
    done
  )
  [ -n "$working_url" ]
}

# Succeeds if upstream begins to send URL to this machine in time.
# Reads the variables of `run_curl`, and the proxy variables in the environment.
mirror_serves() { # URL
  if command -v curl; then
    [ "$(run_curl -fL --connect-timeout 2 -m $UPSTREAM_TIMEOUT -r 0-0 "$1" | head -c 1 | wc -c)" = 1 ]
  else
    run_wget $UPSTREAM_TIMEOUT -q --spider ${user_agent:+-U "$user_agent"} "$1"
  fi
}


# === Choosing nodes. A client either has a fixed list, in $HERE/nodes, or follows a site, whose key is pinned in
# $HERE/site. A client that follows a site uses the list only while the binary cannot run.

# The binary remembers the site's current nodes in this directory.
STATE=/var/lib/imirror-client

# Prints the nodes of the installed setup, one per line.
installed_nodes() {
  cat "$root$HERE/nodes" 2>/dev/null
}

# Probes the nodes and decides which of them to configure.
# Reads $fixed_nodes, $site_nodes, $is_served and $is_forced. Sets $nodes, $alive to the node to test with if one
# responds, and $sources to the nodes from which to download.
choose_nodes() {
  nodes=$fixed_nodes$site_nodes
  responding=$(responding_nodes "$nodes")
  # A site lists only running nodes, so this machine probably has no route to the others. Skip them.
  if [ -n "$is_served" ] && [ -n "$responding" ]; then
    nodes=''
    for node in $responding; do nodes="${nodes:+$nodes }$(lasting_name "$node")"; done
    responding=$nodes
  fi
  alive=${responding%% *} sources=$responding
  # Only the node that served this script is certain to have the binaries that match it.
  [ -z "${IMIRROR_SOURCE:-}" ] || sources="$IMIRROR_SOURCE $sources"
  if is_pin_current; then
    # The first nodes may have been replaced since, and another site's node may have their address.
    ! can_ask_binary || alive=$(ask_binary)
    [ -z "$alive" ] || return 0
  fi
  for node in $nodes; do is_listed "$node" "$responding" || report_silent_node "$node"; done
  [ -n "$alive$is_forced" ] || has_same_nodes || protect_working_nodes
}

# Probes the nodes in parallel, and prints those that respond in their original order, separated by spaces.
responding_nodes() { # "NODE…"
  reached=$(
    for node in $1; do
      ! is_node "$node" || printf '%s ' "$node" &
    done
    wait
  )
  separator=''
  for node in $1; do
    ! is_listed "$node" "$reached" || { printf '%s' "$separator$node" && separator=' '; }
  done
}

# Succeeds if $nodes is the installed list.
has_same_nodes() {
  [ "$(installed_nodes | tr '\n' ' ')" = "$nodes " ]
}

# Fails the setup if the installed settings lead to a node that responds. The new nodes are then probably mistyped.
# Reads $nodes.
protect_working_nodes() {
  working=$(find_installed_node)
  [ -z "$working" ] || fail "nothing was changed: no node responds at $(names "$nodes"), but this machine uses \
$working, which does. Check the address, or add --force to replace the nodes anyway." $EXIT_NO_NODE
}

# Prints the node that the installed hooks would use now, if there is one.
find_installed_node() {
  if can_ask_binary; then ask_binary; else responding_nodes "$(installed_nodes)" | cut -d ' ' -f 1; fi
}

# Succeeds if the system follows a site and its binary works.
can_ask_binary() {
  [ -e "$root$HERE/site" ] && [ -s "$root$BINARY" ] && "$root$BINARY" client choose --help
} </dev/null >/dev/null 2>&1

# Prints the node that the installed binary chooses, if there is one. The binary gets a copy of its state, so that this
# query changes nothing.
ask_binary() { # [OPTION]
  mkdir -p "$work/choice"
  cp "$root$HERE/site" "$root$STATE/state.json" "$work/choice"
  "$root$BINARY" client choose --directory "$work/choice" "$@"
} </dev/null 2>/dev/null

# Lets the binary record all nodes of the site, so that the first nodes can be replaced from now on.
# Reads $is_following.
learn_nodes() {
  [ -n "$root" ] || [ -z "$is_following" ] || "$BINARY" client choose </dev/null >/dev/null 2>&1
}

# Warns that a node does not respond. A new name that does not resolve is an error, because it is probably mistyped.
# Reads $fixed_nodes.
report_silent_node() { # NODE
  [ -n "$root$dry_run" ] || [ -z "$fixed_nodes" ] || has_same_nodes || has_address "$1" ||
    fail "--node $1: cannot resolve the host name; nothing was changed"
  if ! command -v curl >/dev/null && ! command -v wget >/dev/null; then
    warn "cannot check whether $1 responds, because neither curl nor wget is installed"
    return
  fi
  refusal=$(get 2 "http://$1/-/setup" | sed -n 's/^# Refused: //p' | tr -cd ' -~')
  warn "${refusal:-no node responds at $1. If the node is running, check that its firewall allows this machine}"
}

# Succeeds unless the node has a host name that does not resolve.
has_address() { # NODE
  case ${1%:*} in
    \[* | *[0-9].*[0-9].*[0-9].*[0-9]) ;;
    *) ! command -v getent >/dev/null || timeout 2 getent hosts "${1%:*}" >/dev/null ;;
  esac
}

# Prints the node's host name and port if that name resolves to the same address on this machine, and otherwise NODE. An
# IP address is more likely to change than a name.
lasting_name() { # NODE
  name=$(get 2 "http://$1/-/api/status" | sed -n 's/^{"node":{"name":"\([A-Za-z0-9.-]\{1,\}\)".*/\1/p')
  address=${1%:*}
  address=${address#[}
  case $newline$([ -z "$name" ] || timeout 2 getent ahosts "$name" 2>/dev/null) in
    *"$newline${address%]} "*) say "$name:${1##*:}" ;;
    *) say "$1" ;;
  esac
}

# --- Pinning the site

# Succeeds if the installed pin already names the requested site. Keeping it means that a repeated setup, such as a
# package upgrade on a foreign network, never trusts whichever node has the old address.
# Reads $site_nodes, $site_key and $nodes.
is_pin_current() {
  [ -n "$site_nodes" ] && has_same_nodes && grep -qsF -e "$site_key" "$root$HERE/site"
}

# Writes the pin to $work/site. The client keeps a fixed list if it has no binary, or if the nodes are too old to sign.
# Reads $site_nodes, $site_key, $nodes, $alive and $binary. Sets $is_following.
pin_site() {
  [ -n "$site_nodes" ] || return 0
  # shellcheck disable=SC2086
  if is_pin_current; then
    cp "$root$HERE/site" "$work/site" || no_room
  elif [ -z "$binary" ]; then
    return 0
  elif ! "$binary" client pin ${site_key:+--key="$site_key"} $nodes >"$work/site" 2>"$work/error" </dev/null; then
    why=$(sed 's/^imirror: //' "$work/error")
    [ -z "$site_key" ] || fail "nothing was changed: $why"
    [ -n "$alive" ] || fail "nothing was changed: no node responds at $(names "$nodes"). To set up this machine while \
its site is unreachable, specify the site key too." $EXIT_NO_NODE
    : >"$work/site"
    warn "this machine keeps a fixed list of nodes: $why"
    return 0
  fi
  is_following=yes
  note 'This machine follows the site, so it also uses nodes that are added later.'
}

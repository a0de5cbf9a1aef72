
# === Choosing nodes. $HERE/nodes lists the nodes that the setup was given. A client with the imirror binary also has
# $HERE/site, with the key of the nodes' site (cluster). It uses either a fixed list of nodes, or an automatic list, for
# which the binary discovers the site's nodes.

# The directory in which the imirror binary saves the site's current node list.
STATE=/var/lib/imirror-client

# Prints the nodes of the installed setup, one per line.
installed_nodes() {
  cat "$root$HERE/nodes" 2>/dev/null
}

# Corrects the port of the node that has served this script. If the request named no port, the node has assumed port 80,
# and has listed the alternatives.
# Reads $IMIRROR_OTHER_PORTS. Sets $IMIRROR_SOURCE and $IMIRROR_SITE.
find_source_port() {
  [ -n "${IMIRROR_OTHER_PORTS:-}" ] || return 0
  for port in 80 $IMIRROR_OTHER_PORTS; do
    source=${IMIRROR_SOURCE%:*}:$port
    is_node "$source" || continue
    IMIRROR_SITE=$(for node in $IMIRROR_SITE; do
      if [ "$node" = "$IMIRROR_SOURCE" ]; then print_line "$source"; else print_line "$node"; fi
    done)
    IMIRROR_SOURCE=$source
    return
  done
}

# Probes the nodes and decides which of them to configure.
# Reads $fixed_nodes, $site_nodes, $is_served and $is_forced. Sets $nodes, $alive to the node to test with if one
# responds, and $sources to the nodes from which to download.
choose_nodes() {
  nodes=$fixed_nodes$site_nodes
  responding=$(responding_nodes "$nodes")
  # The node that served this script listed only running nodes. If some of them do not respond, this machine probably
  # has no route to them, so leave them out.
  if [ -n "$is_served" ] && [ -n "$responding" ]; then
    nodes=''
    for node in $responding; do nodes="${nodes:+$nodes }$(print_stable_address "$node")"; done
    responding=$nodes
  fi
  alive=${responding%% *} sources=$responding
  # Only the node that served this script is certain to have the binaries that match the script's checksums.
  [ -z "${IMIRROR_SOURCE:-}" ] || sources="$IMIRROR_SOURCE $sources"
  if is_pin_current; then
    # Let the imirror binary choose the node. The nodes from the first setup may have been replaced, and their addresses
    # may now belong to another site.
    ! can_run_node_choice || alive=$(run_node_choice)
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

# Succeeds if $nodes equals the node list that is already installed.
has_same_nodes() {
  [ "$(installed_nodes | tr '\n' ' ')" = "$nodes " ]
}

# Called when none of the new nodes responds. Aborts the setup if a currently configured node does respond, because the
# new addresses are then probably mistyped.
# Reads $nodes.
protect_working_nodes() {
  working=$(find_installed_node)
  [ -z "$working" ] || fail "nothing was changed: no node responds at $(join_with_commas "$nodes"), but this machine uses \
$working, which does. Check the address, or add --force to replace the nodes anyway." $EXIT_NO_NODE
}

# Prints the node that the installed hooks would use now, if there is one.
find_installed_node() {
  if [ -e "$root$HERE/site" ]; then run_node_choice; else responding_nodes "$(installed_nodes)" | cut -d ' ' -f 1; fi
}

# Succeeds if the installed setup has an automatic node list.
has_automatic_list() {
  [ -e "$root$HERE/site" ] && ! grep -q '^fixed *= *true' "$root$HERE/site"
}

# Succeeds if this machine has a pinned site key and the installed imirror binary runs.
can_run_node_choice() {
  [ -e "$root$HERE/site" ] && [ -s "$root$BINARY" ] && "$root$BINARY" client choose --help
} </dev/null >/dev/null 2>&1

# Prints the node that the installed imirror binary chooses, if there is one. The binary works on a copy of its state
# files, so that this query changes nothing.
run_node_choice() { # [OPTION]
  mkdir -p "$work/choice"
  cp "$root$HERE/site" "$root$STATE/state.json" "$work/choice"
  "$root$BINARY" client choose --directory "$work/choice" "$@"
} </dev/null 2>/dev/null

# Makes the imirror binary fetch and save the site's full node list, so that this machine keeps working if the nodes
# given at setup are later replaced. A machine with a fixed list reports that to its node, for the list of clients.
# Reads $alive.
learn_nodes() {
  [ -z "$root" ] || return 0
  if [ -e "$HERE/site" ]; then
    "$BINARY" client choose </dev/null >/dev/null 2>&1
  elif [ -n "$alive" ]; then
    get 2 "http://$alive$PROBE?fixed-list" >/dev/null || true
  fi
}

# Chooses the node for the tests and the report as a hook does, unless that has been done. The relay ends with this script.
# Reads $alive. Sets the variables of `find_node`, and $test_node, because other functions change $node.
connect_to_node() {
  if [ -z "$test_node" ] && [ -n "$alive" ] && [ -z "$root" ]; then
    if [ -e "$HERE/site" ]; then find_node; else node=$alive node_name=$alive; fi
    test_node=$node
  fi
  node=$test_node
}

# Warns that a node does not respond. A new --node host name that does not resolve is an error instead, because the name
# is probably mistyped.
# Reads $fixed_nodes.
report_silent_node() { # NODE
  [ -n "$root$dry_run" ] || [ -z "$fixed_nodes" ] || has_same_nodes || has_address "$1" ||
    fail "--node $1: cannot resolve the host name; nothing was changed"
  if ! command -v curl >/dev/null && ! command -v wget >/dev/null; then
    [ "$1" = "${IMIRROR_SOURCE:-}" ] ||
      queue_warning "cannot check whether $1 responds, because neither curl nor wget is installed"
    return
  fi
  refusal=$(get 2 "http://$1/-/setup" | sed -n 's/^# Refused: //p' | tr -cd ' -~')
  queue_warning "${refusal:-no node responds at $1. If the node is running, check that its firewall allows this machine}" \
    "${IMIRROR_OTHER_PORTS:+If the node has another port, end the setup command with: sh -s -- --site ${1%:*}:PORT}"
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
print_stable_address() { # NODE
  name=$(get 2 "http://$1/-/api/status?members" | sed -n 's/^{"node":{"name":"\([A-Za-z0-9.-]\{1,\}\)".*/\1/p')
  address=${1%:*}
  address=${address#[}
  case $newline$([ -z "$name" ] || timeout 2 getent ahosts "$name" 2>/dev/null) in
    *"$newline${address%]} "*) print_line "$name:${1##*:}" ;;
    *) print_line "$1" ;;
  esac
}

# --- Pinning the site

# Succeeds if the site key in $HERE/site is already pinned for the requested site. The setup then keeps that key.
# Otherwise a repeated setup, such as a package upgrade on a foreign network, would trust whichever node has the
# configured address there.
# Reads $site_nodes, $fixed_nodes, $site_key, $is_served and $nodes.
is_pin_current() {
  has_same_nodes && grep -qsF -e "$site_key" "$root$HERE/site" || return
  # A node serves its current key. A machine that has adopted another one has followed a node to another site.
  [ -z "$is_served" ] || [ -z "$site_key" ] || [ "$site_key" = "$(print_installed_key)" ] || return
  if has_automatic_list; then [ -n "$site_nodes" ]; else [ -n "$fixed_nodes" ]; fi
}

# Prints the key that the installed setup trusts: the one that the binary has adopted after a change of the token, or else
# the pinned one. A setup without a binary keeps its key in a file of its own.
print_installed_key() (
  key=$(sed -n 's/^key *= *//p' "$root$HERE/site" "$root$HERE/site-key")
  # `run_node_choice` may have found a newer key.
  state=$work/choice/state.json
  [ -e "$state" ] || state=$root$STATE/state.json
  ! grep -qF "\"pinned_key\": \"$key\"" "$state" ||
    key=$(sed -n 's/^  "key": "\([A-Za-z0-9_-]*\)",$/\1/p' "$state")
  print_line "$key"
) 2>/dev/null

# Writes the site key to pin into $work/site. A client without a key has a fixed list, and reaches its nodes over plain HTTP.
# Only a machine that has never had a key trusts whichever node responds.
# Reads $site_nodes, $fixed_nodes, $site_key, $nodes, $alive, $binary and $may_download. Sets $is_following, $trusted_key.
pin_site() {
  trusted_key=${site_key:-$(print_installed_key)}
  # shellcheck disable=SC2086
  if [ -z "$binary$may_download" ]; then
    return 0
  elif is_pin_current; then
    trusted_key=$(print_installed_key)
    cp "$root$HERE/site" "$work/site" || fail_no_space
  elif [ -z "$binary" ]; then
    return 0
  elif "$binary" client pin ${trusted_key:+--key="$trusted_key"} ${fixed_nodes:+--fixed} $nodes \
    >"$work/site" 2>"$work/error" </dev/null; then
    trusted_key=$(sed -n 's/^key = //p' "$work/site")
    report_nodes_of_other_sites
  else
    why=$(sed 's/^imirror: //' "$work/error")
    [ -z "$trusted_key" ] || fail "nothing was changed: $why. To trust another site, add --site-key KEY"
    [ -n "$alive$fixed_nodes" ] || fail "nothing was changed: no node responds at $(join_with_commas "$nodes"). To set up this \
machine while its site is unreachable, specify the site key too (--site-key)." $EXIT_NO_NODE
    : >"$work/site"
    queue_warning "this machine has no site key, so its HTTPS repositories bypass the cache: $why" \
      'Run the setup command again while a node responds, or add the option --site-key.'
    return 0
  fi
  [ -n "$site_nodes" ] || return 0
  is_following=yes
  queue_note 'This machine updates its node list automatically, so it will also use nodes that are added later.'
}

# Deletes the binary's state if it has adopted another key than the one that this setup trusts.
# Reads $trusted_key.
drop_adopted_key() {
  [ ! -s "$root$HERE/site" ] || [ "$trusted_key" = "$(print_installed_key)" ] || rm -f "$root$STATE/state.json"
}

# Warns about each responding node that this machine will refuse.
# Reads $responding, $trusted_key, $binary.
report_nodes_of_other_sites() {
  case $responding in *' '*) ;; *) return 0 ;; esac
  for node in $responding; do
    "$binary" client pin --key="$trusted_key" "$node" >/dev/null 2>&1 </dev/null ||
      queue_warning "$node will not be used, because it belongs to another site. Join the nodes with \`sudo imirror join TOKEN\`"
  done
}

# Succeeds if the administrator has accepted plain HTTP for HTTPS repositories, and it is still needed. An earlier consent
# ends with a new setup command, which brings the site key.
# Reads $may_download, $site_key.
accepts_plain_http() {
  [ ! -s "$work/site" ] && { [ -z "$may_download" ] || { [ -z "$site_key" ] && [ -e "$root$HERE/plain-http" ]; }; }
}

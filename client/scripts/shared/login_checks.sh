
# --- Shared by the hooks for dnf and zypper: whether the node has logins. A command that needs a node for a public
# repository learns that at once. Any other command contacts a node only if the check is due.

# After a node has had no login for this machine, the next check is due after this many seconds.
LOGIN_CHECK_INTERVAL=3600
login_node=''

# Succeeds if this machine may use one of the node's logins.
# Reads $node. Sets $login_node, which caches the result.
node_has_logins() {
  if [ "${login_node#?}" != "$node" ]; then
    if [ "$(exec_get 2 "http://$node/-/live/")" = logins ]; then login_node=+$node; else login_node=-$node; fi
  fi
  [ "$login_node" = "+$node" ]
}

# Like `node_has_logins`, and records a negative result for `start_login_check`.
# Reads $RUN. Reads and sets the variables of `node_has_logins`.
check_for_logins() {
  if node_has_logins; then
    [ ! -e "$RUN/no-logins" ] || rm -f "$RUN/no-logins"
    return 0
  fi
  { [ -d "$RUN" ] || mkdir -p "$RUN"; } && true >"$RUN/no-logins"
  return 1
} 2>/dev/null

# Succeeds if a node may be contacted only to check for logins. An interval that has ended then begins again, even if
# no node responds. A user who cannot record that leaves the check to root.
# Reads $RUN, $IMIRROR_CHECK. Sets the variables of `read_age`.
start_login_check() {
  [ -z "${IMIRROR_CHECK:-}" ] && [ -e "$RUN/no-logins" ] || return 0
  ! { read_age "$RUN/no-logins" && [ "$age" -lt $LOGIN_CHECK_INTERVAL ]; } && true >"$RUN/no-logins"
} 2>/dev/null

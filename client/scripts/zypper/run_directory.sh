
# --- A user's zypper needs copies of the .repo files too, because it accepts root's metadata only if it sees the same
# URLs. They go into a directory that this user owns.

# Succeeds if this user owns DIRECTORY and can write to it, and its path needs no quoting.
# Uses no variables.
is_own_directory() { # DIRECTORY
  case $1 in *[!A-Za-z0-9/._@+-]*) return 1 ;; esac
  # shellcheck disable=SC3067 # Every supported shell has -O.
  [ -d "$1" ] && [ -O "$1" ] && [ -w "$1" ]
}

if [ -w /run ]; then
  :
elif is_own_directory "$XDG_RUNTIME_DIR"; then
  RUN=$XDG_RUNTIME_DIR/imirror-client
elif is_own_directory "$HOME"; then
  RUN=$HOME/.cache/imirror-client
else
  # Accounts for monitoring often have no home. Another user may have taken this name, so check what is there.
  directory=/tmp/imirror-client-$(id -u)
  mkdir -m 700 "$directory" 2>/dev/null
  [ "$(stat -c '%u %F %a' "$directory" 2>/dev/null)" != "${directory##*-} directory 700" ] || RUN=$directory
fi

# This file in zypper's cache lists the unchecked old copies by their latest timestamps. See shared/mirrors.sh.
UNCHECKED_COPIES_FILE=imirror-old-copies

# Chooses the node, and saves the choice in $work/node. The resolvers of a run start at the same time, and share one relay.
# Reads $work. Sets the variables of `find_node`.
find_node_for_run() { # [URL]
  flock 7
  read_saved_node || { [ ! -e "$work/gone" ] && find_node "$@" && save_node; } || { true >"$work/gone" && return 1; }
} 2>/dev/null 7>>"$work/choosing"

# Reads $work. Sets $node, $probed_at, $node_name, $is_relayed, $offline_node.
read_saved_node() {
  read -r node probed_at node_name is_relayed offline_node <"$work/node"
} 2>/dev/null

# Reads $work and the variables of `find_node`.
save_node() {
  read_uptime && printf '%s\n' "$node $uptime $node_name $is_relayed ${is_relayed:+$offline_node}" >"$work/node.$$" && mv "$work/node.$$" "$work/node"
}

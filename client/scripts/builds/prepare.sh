
# --- Chooses a node on the build host, and adds the hooks to the build step whose OCI bundle is the argument.

[ -x "$HERE/builds/hooks/enter" ] && find_node && exec timeout 5 "$HERE/imirror" client build-step "$1" "$node"


# --- Chooses a node on the build host, and adds the hooks to the build step whose OCI bundle is the argument.

find_node && exec timeout 5 "$HERE/imirror" client build-step --hooks "$HERE/builds/step" "$1" "$node"

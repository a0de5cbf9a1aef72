
# --- Adds the hooks to the build step whose OCI bundle is the argument, if a node responds.

exec timeout 5 "$HERE/imirror" client build-step --hooks "$HERE/builds/step" --binary "$HERE/builds/job/binary" "$1"

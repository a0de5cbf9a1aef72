
# --- Prints the `NAME=VALUE` line that dnf5 needs in its environment to reach the node without its proxy. An action
# cannot change that environment, so the wrapper and the services run this program before dnf5.

proxy_exceptions=${no_proxy:-${NO_PROXY:-}}
if [ -e "$HERE/site" ]; then
  add_proxy_exception 127.0.0.1: "$proxy_exceptions"
else
  while read -r node; do add_proxy_exception "$node" "$proxy_exceptions"; done <"$HERE/nodes"
fi
printf 'no_proxy=%s\n' "$proxy_exceptions"


# --- Prints the `NAME=VALUE` line that dnf5 needs in its environment to reach the node without its proxy. An action
# cannot change that environment, so the wrapper and the services run this program before dnf5. The wrapper passes its
# process ID.

set -f
if [ $# -gt 0 ] && [ -z "${IMIRROR_CHECK:-}" ]; then
  classify_command "$1"
  case $command_kind in urls | local) exit ;; esac
fi
if find_node; then
  add_proxy_exception "$node" "${no_proxy:-${NO_PROXY:-}}"
  printf 'no_proxy=%s\n' "$proxy_exceptions"
elif [ $# -gt 0 ]; then
  echo _imirror_no_node=yes
fi

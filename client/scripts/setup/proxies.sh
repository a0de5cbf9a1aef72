
# === HTTP proxies. The hooks connect to a node directly, so a proxy that a package manager used before the setup no
# longer sees its cached repositories. dnf is the exception: it reaches the node through its proxy.

# Queues a note for each proxy that the setup takes a package manager or tool off.
# Reads $chosen. Sets $family.
describe_bypassed_proxies() {
  for family in $chosen; do
    if [ "$family" = dnf ] || grep -q "^!$family - " "$work/failed"; then continue; fi
    proxy=$(print_proxies | sed -n '/./{p;q;}')
    [ -z "$proxy" ] || is_node_proxy "$proxy" || note "$family now reaches the cache without its proxy ${proxy##*@}, \
so that proxy's rules and logs no longer apply to cached repositories. To keep one on the proxy, use --exclude."
  done
}

# Prints the proxies of the current package manager or tool: those in its own settings, in the environment, and in
# /etc/environment, because sudo usually removes them from the environment.
# Reads $family.
print_proxies() {
  ! command -v "${family}_proxy" >/dev/null || "${family}_proxy"
  { [ -n "$root" ] || env && cat "$root/etc/environment"; } 2>/dev/null | tr -d "\"'" |
    grep -iE '^(export +)?(https?|all)_proxy=' | sed 's/^[^=]*=//'
}

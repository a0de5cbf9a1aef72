
# === HTTP proxies. The hooks connect to a node directly, so a proxy that a package manager used before the setup no
# longer sees its cached repositories.

# Queues a note for each proxy that the setup takes a package manager or tool off.
# Reads $chosen, $alive. Sets $family.
describe_bypassed_proxies() {
  subject=''
  if [ -n "$alive" ]; then verb='now reaches'; else verb='will look for'; fi
  for family in $chosen; do
    if grep -q "^!$family - " "$work/failed" || ! find_proxy; then continue; fi
    if [ "$family" = builds ]; then subject='A build'; else subject=$family; fi
    queue_note "$subject $verb the cache without its proxy ${proxy##*@}."
  done
  [ -z "$subject" ] ||
    queue_note "The proxy's rules and logs no longer apply to cached repositories. To keep one on the proxy, use --exclude."
}

# Succeeds if the current package manager or tool has a proxy that is not a node.
# Reads $family. Sets $proxy.
find_proxy() {
  # White space in a password must not split the URL, because only the part after the last `@` may be printed.
  for proxy in $(print_proxies | tr -d ' \t\r'); do is_node_proxy "$proxy" || return 0; done
  return 1
}

# Prints the proxies of the current package manager or tool: those in its own settings, in the environment, and in
# the files for login shells, because sudo usually removes them from the environment.
# Reads $family.
print_proxies() {
  ! command -v "${family}_proxy" >/dev/null || "${family}_proxy"
  { [ -n "$root" ] || env; grep '' "$root/etc/environment"; for_each_file "$root/etc/profile.d" '*.sh' grep ''; } 2>/dev/null |
    tr -d "\"'" | grep -iE '^(export +)?(https?|all)_proxy=' | sed 's/^[^=]*=//'
}


# === --status. It stages the setup without applying it, to find out which repositories and tools would not be cached,
# and then tests the installed hooks.

# Prints the state of the installed setup. Fails if this machine is not set up, or if no node responds.
# Reads $known_families, $chosen and $binary. Sets $nodes, $alive, $is_following and $family.
show_status() {
  nodes=$(installed_nodes | tr '\n' ' ')
  nodes=${nodes% }
  [ -n "$known_families" ] || fail 'imirror is not set up on this machine.'
  provide_binary
  alive=$(find_installed_node)
  show_node
  if [ -n "$binary" ]; then
    print_line "Binary: $BINARY_FILE ($("$binary" --version))"
  else
    print_line "Binary: no usable imirror binary, because $no_binary"
  fi
  sed -n "s,^[^ ]* $UNITS/\\([^/]*\\)\$,Unit: \\1,p" "$work/known" | sort -u
  for name in ${families:-$FAMILIES}; do stage_family "$name"; done
  for family in $chosen; do ready='' && show_family; done
  staged_list=$root$HERE/files
  if [ -z "$root" ] && [ -n "$alive" ]; then process_tools show_family status; else process_tools show_family setup; fi
  [ -n "$families" ] || describe_nested_systems
  describe_jobs queue_result
  describe_exclusions
  cat "$work/messages"
  send_repository_report
  [ -n "$alive" ] || fail 'no node responds, so this machine downloads from upstream' $EXIT_NO_NODE
  enforce_strict
}

# Reports the package managers that run in another root directory, if this machine has a program that creates one.
# Reads $binary.
describe_nested_systems() {
  are_builds_requested || { [ -z "$binary" ] && has_only_musl "$root"; } || ! has_program podman dockerd ||
    queue_not_cached "packages in image builds and CI jobs: the default setup leaves them out. Run \`imirror-setup --family builds\`"
  ! has_program podman dockerd containerd incus lxc systemd-nspawn debootstrap mmdebstrap mock schroot ||
    queue_not_cached "packages in other containers and chroots: they have their own package managers. Run the setup command \
inside them"
}

# Prints which node is used, and why.
# Reads $alive, $nodes and $binary. Sets $is_following.
show_node() {
  print_line "Node: ${alive:-none}"
  if can_run_node_choice; then
    run_node_choice --explain | sed 's/^/  /'
  elif [ -e "$root$HERE/site" ]; then
    print_line '  The imirror binary does not run, so downloads bypass the cache. Run the setup command again.'
  else
    print_line "  This machine has a fixed list and uses the first node that responds, over plain HTTP: $(join_with_commas "$nodes")"
  fi
  if has_automatic_list; then
    is_following=yes
  elif [ -n "$binary" ] && [ ! -e "$root/var/lib/imirror-workstation" ]; then
    print_line '  To update the node list automatically instead, run the setup command again without --node.'
  fi
}

# Reports whether the downloads of one package manager or tool go through a node.
# Reads $family, $alive and $known_families. Sets $node and $why. Appends to $ready.
show_family() {
  connect_to_node
  why=''
  if ! is_listed "$family" "$known_families"; then
    report_bypass incomplete "$family: it has not been set up. Run $SELF to set it up"
    # The setup may have left it out on purpose, so it counts only if --family selects it.
    [ -n "$families" ] || discard_verdicts
  elif [ -n "$root" ]; then
    queue_result "$family: set up (not tested under $root)"
  elif [ -z "$alive" ]; then
    queue_not_cached "$family: no node responds"
  elif ! is_listed "$family" "$TOOLS" && ! "${family}_check"; then
    report_bypass hook \
      "$family: ${why:-the imirror hook does not work on this machine}. Run $SELF to repair the setup"
  elif [ -n "$ready" ]; then
    queue_result "$family: cached by $alive: $ready"
  else
    queue_result "$family: set up, but no repository was served from the cache during the test"
  fi
}


# === Counting the repositories that bypass the cache, for --strict and for the node's list of clients. $work/verdicts
# has a line `VERDICT TEXT` for each repository or tool, where VERDICT is `cached` or a reason. Only the number of
# lines with each verdict leaves this machine. node/telemetry/src/status/bypass.rs describes the reasons.

INTENDED_REASONS='excluded private unsupported'
UNINTENDED_REASONS='proxy refused upstream unstored unsigned hosts settings hook incomplete'

# Records the verdict for one repository or tool. A repeated TEXT counts once.
# Reads $family.
record_verdict() { # VERDICT TEXT
  print_line "$1 $family ${2%%"$newline"*}" >>"$work/verdicts"
}

# Discards all verdicts for the current package manager or tool.
# Reads $family.
discard_verdicts() {
  sed "/^[^ ]* $family /d" "$work/verdicts" >"$work/kept_verdicts" && mv "$work/kept_verdicts" "$work/verdicts"
}

# Reports and counts a repository or tool that bypasses the cache. A known limit needs only `queue_not_cached`.
report_bypass() { # REASON "SUBJECT: EXPLANATION"
  queue_not_cached "$2"
  record_verdict "$1" "$skipped"
}

# Reports and counts a repository for which a hook or a test request has given this explanation.
report_uncached_repository() { # NAME EXPLANATION
  report_bypass "$(print_bypass_reason "$2")" "[$1]: $2"
}

# Prints the reason for an explanation. Hooks report only text, because the installed ones can be of an earlier version.
# All remaining explanations are errors from a request to the node.
print_bypass_reason() { # EXPLANATION
  case $1 in
    'it is excluded with'*) print_line excluded ;;
    *'never sent to a node' | 'a .onion name'*) print_line private ;;
    'unsupported URL'* | 'the URL '* | 'the repository has no URL') print_line unsupported ;;
    'only HTTPS protects this file'*) print_line unsupported ;;
    "$UNSIGNED"*) print_line unsigned ;;
    *'without storing it'*) print_line unstored ;;
    '/etc/hosts has'* | 'DNS has'*) print_line hosts ;;
    'the proxy '* | *'from a proxy or firewall'*) print_line proxy ;;
    *': not permitted: '*) print_line refused ;;
    *Dir::Bin::Methods* | *AllowRedirect*) print_line settings ;;
    'its host has other settings'* | 'its server has other settings'*) print_line settings ;;
    'a copy of its mirror list'* | 'no node responds' | "$NO_PRIVATE_LINK") print_line hook ;;
    *) print_line upstream ;;
  esac
}

# Prints the number of repositories and tools with this verdict, and fails if there are none.
count_verdicts() { # VERDICT
  print_collected verdicts | sort -u | grep -c "^$1 "
}

# Fails with --strict if a repository or tool bypasses the cache unintentionally.
# Reads $is_strict.
enforce_strict() {
  [ -n "$is_strict" ] || return 0
  unintended=$(for reason in $UNINTENDED_REASONS; do
    print_collected verdicts | sed -n "s/^$reason [^ ]* Not cached: /  /p"
  done | sort -u)
  [ -z "$unintended" ] || fail "these downloads bypass the cache unintentionally:$newline$unintended" $EXIT_BYPASS
}

# Succeeds unless --family has left out a package manager or tool of an earlier setup.
# Reads $known_families.
covers_whole_setup() {
  for name in $known_families $(sed 's/^!\([^ ]*\).*/\1/' "$work/known_failed"); do
    is_listed "$name" "${families:-$name}" || return
  done
}

# Sends the counts to the node, where they replace this machine's earlier report.
# Sets $node.
send_repository_report() {
  covers_whole_setup && connect_to_node && [ -n "$node" ] || return 0
  counts=cached=$(count_verdicts cached)
  for reason in $INTENDED_REASONS $UNINTENDED_REASONS; do
    if count=$(count_verdicts "$reason"); then counts="$counts&$reason=$count"; fi
  done
  send_counts "$counts" "$node"
}

# Sends a report to the first of the nodes that accepts it. The request runs in the background, so that a node that
# hangs cannot block the script. The script waits up to a fifth of a second for the request, because the end of a job
# can stop all its processes.
# Reads $_imirror_no_report, which deploy/container-build/with-cache sets.
send_counts() { # QUERY "NODE…"
  [ -z "${_imirror_no_report:-}" ] || return 0
  (
    # The request must keep neither the output nor the lock open.
    exec </dev/null >/dev/null 2>&1 8>&- 9>&-
    for recipient in $2; do ! get 5 "http://$recipient/-/setup-report?$1" || break; done
  ) &
  for _ in 1 2 3 4; do { kill -0 $! && sleep 0.05; } 2>/dev/null || break; done
}

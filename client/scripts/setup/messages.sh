
# === Messages. Results are collected in files and printed at the end, so that a rollback never follows a report of
# success.

# Prints an error and exits. The exit trap restores all files, except those that `accept` has made permanent.
# Reads $is_accepted. Sets $failure.
fail() { # MESSAGE [STATUS]
  [ -z "$is_accepted" ] || set -- "${1#nothing was changed: }" "$EXIT_NOT_REVERTED"
  failure=$1
  print_warnings
  printf 'imirror: %s\n' "$1" >&2
  exit "${2:-$EXIT_FAILED}"
}

# Queues a warning to be printed after the result or before an error, and records it for the --json result.
queue_warning() { # MESSAGE [ADVICE]
  print_line "imirror: warning: $1${2:+$newline$2}" >>"$work/unprinted"
  print_line "$1" >>"$work/warnings"
}

# Prints the queued warnings once.
print_warnings() {
  print_collected unprinted >&2
  [ -z "$work" ] || rm -f "$work/unprinted"
}

# Prints a line literally. `echo` is unsuitable, because in some shells it interprets backslashes. The shell would
# report a closed pipe as an I/O error.
print_line() { # TEXT
  printf '%s\n' "$1" 2>/dev/null
}

# Queues a result for one package manager or tool.
queue_result() { # TEXT
  print_line "$1" >>"$work/messages"
}

# Queues a message that a repository or tool is not cached, unless the same message is already queued. Credentials are
# removed from the URLs in the message, even if a password contains `@` or `/`.
# Sets $skipped to the message.
queue_not_cached() { # "SUBJECT: REASON" [HEADING]
  skipped=$(print_line "${2:-Not cached}: $1" |
    sed -e 's,://[^/ :[]*:[^ ]*[^/ ]@,://,g' -e 's,://[^/ :[]*:[0-9]*[^0-9/ ][^ ]*@,://,g' -e 's,://[^/ ]*@,://,g')
  grep -qxF -e "$skipped" "$work/messages" || queue_result "$skipped"
}

# Reports a change that cannot be reverted, and marks the undo as incomplete.
# Clears $is_reverted.
record_not_reverted() { # "FILE: REASON"
  is_reverted=''
  queue_not_cached "$1" 'Not reverted'
}

# Queues a message to be printed at the end.
queue_note() { # TEXT
  print_line "$1" >>"$work/notes"
}

# Queues a command that the administrator may want to run next. It is printed before the details.
queue_suggestion() { # TEXT
  print_line "$1" >>"$work/suggestions"
}

# Records that a node served the repository NAME when the setup tested the package manager. FULL_NAME tells apart
# repositories that are shown under one name.
# Reads $family. Appends to $ready.
record_cached() { # NAME [FULL_NAME]
  record_verdict cached "${2:-$1}"
  case ", $ready, " in *", $1, "*) return 0 ;; esac
  ready="${ready:+$ready, }$1"
  print_line "$family: $1" >>"$work/cached"
}

# Records something that the setup adds to the machine, such as "package NAME", so that the final summary lists the
# addition.
record_addition() { # TEXT
  print_line "$1" >>"$work/added"
}

# Prints the words as a comma-separated list.
join_with_commas() { # "WORD…"
  print_line "$1" | sed 's/ /, /g'
}

# Prints the collected messages, a summary that depends on whether anything changed, and the notes. A setup begins with
# its summary. A dry run or an undo lists its changes first.
# Reads $is_changed.
print_results() { # UNCHANGED CHANGED
  [ -n "$dry_run$undo" ] || print_summary "$@"
  cat "$work/messages"
  [ "$action" = check ] || print_collected suggestions
  if [ -n "$dry_run" ]; then sed 's/^/Would add: /' "$work/added"; else sed 's/^/Added: /' "$work/added"; fi
  [ -z "$dry_run$undo" ] || print_summary "$@"
  [ "$action" = check ] || cat "$work/notes"
}

# Prints whether anything has changed.
# Reads $is_changed.
print_summary() { # UNCHANGED CHANGED
  if [ -z "$is_changed" ]; then
    print_line "$1"
  elif [ "$action" = check ]; then
    sed 's/^/Would change: /' "$work/changed"
  elif [ -n "$dry_run" ]; then
    print_line 'Dry run: nothing was changed.'
  else
    print_line "$2"
  fi
}

# --- The result for --json. docs/reference/setup-script.md describes the fields.

# Prints the result as one line of JSON.
# Reads $is_changed, $failure, $alive, $nodes, $is_following and $binary.
print_json() { # EXIT_CODE
  printf '{"exit_code":%s,"error":%s,"changed":%s,"dry_run":%s' \
    "$1" "$(json_string "$failure")" "$(json_boolean "$is_changed")" "$(json_boolean "$dry_run")"
  printf ',"node":%s,"nodes":%s,"follows_site":%s,"has_binary":%s' "$(json_string "$alive")" \
    "$(print_line "$nodes" | tr ' ' '\n' | json_array)" "$(json_boolean "$is_following")" "$(json_boolean "$binary")"
  printf ',"files":%s' "$(print_collected changed | json_array)"
  for list in added cached warnings; do printf ',"%s":%s' $list "$(print_collected $list | json_array)"; done
  printf ',"not_cached":%s}\n' \
    "$(print_collected messages | sed -n -e 's/^Not cached: //p' -e 's/^Skipped: //p' | json_array)"
}

# Prints the list file $work/NAME. Prints nothing after a usage error, when $work has not been created yet.
print_collected() { # NAME
  [ -z "$work" ] || cat "$work/$1" 2>/dev/null
}

# Prints `true` unless VALUE is empty.
json_boolean() { # VALUE
  if [ -n "$1" ]; then print_line true; else print_line false; fi
}

# Prints TEXT as a JSON string, or `null` if TEXT is empty.
json_string() { # TEXT
  if [ -n "$1" ]; then printf '%s' "$1" | tr '\n' ' ' | json_quote; else print_line null; fi
}

# Prints the lines of the input as a JSON array of strings.
json_array() {
  printf '[%s]' "$(sed '/^$/d' | json_quote | sed '$!s/$/,/' | tr -d '\n')"
}

# Converts each input line to a JSON string. Bytes other than printable ASCII become `?`, because they may not be valid
# UTF-8.
json_quote() {
  tr -c ' -~\n' '?' | sed -e 's/[\\"]/\\&/g' -e 's/.*/"&"/'
}


# === $HERE/files, the list of installed files. It has three kinds of lines:
#   FAMILY PATH          a file of this family, or of all families if FAMILY is `-`
#   - PATH/              a directory that the setup created
#   !FAMILY PATH REASON  a file that was removed again because its test failed; `-` is the whole family
#
# Three files in $work hold parts of this list: `known` has the files that were already installed, `files` has the files
# that this run installs, and `others` has the lines that this run keeps unchanged.

# Reads the list of installed files that the previous run wrote.
# Sets $known_families.
read_file_list() { # FILE
  known_families=''
  for list in known known_failed others; do true >"$work/$list"; done
  [ -f "$1" ] || return 0
  while read -r owner path; do
    case $owner:$path in
      '!'*) print_line "$owner $path" >>"$work/known_failed" ;;
      *:*/) print_line "${path%/}" >>"$work/directories" ;;
      ?*:/?*)
        print_line "$owner $path" >>"$work/known"
        is_listed "$owner" "- $known_families" || known_families="$known_families $owner"
        ;;
    esac
  done <"$1"
}

# Adds PATH to the list of installed files, under the current package manager or tool.
# Reads $family.
list_file() { # PATH
  record_directory "${1%/*}"
  while IFS= read -r listed_line; do [ "$listed_line" != "$family $1" ] || return 0; done <"$work/files"
  print_line "$family $1" >>"$work/files"
}

# Records the directories that have to be created, so that they can be removed again once they are empty.
record_directory() { # PATH
  [ -n "$1" ] && [ ! -d "$root$1" ] || return 0
  record_directory "${1%/*}"
  print_line "$1" >>"$work/directories"
}

# Stages $HERE/files, the list of installed files, with the entries collected so far and those in FILE.
# Sets $staged_list to the staged file.
stage_file_list() { # [FILE]
  { sed 's,.*,- &/,' "$work/directories" | sort -u && cat "$work/others" "$work/files" "$work/failed" "$@"; } |
    # Group the lines by family, so that their order does not depend on which families this run has set up.
    sort -s -k 1,1 >"$work/list" || fail_no_space
  stage_change "$root$HERE/files" "$work/list"
  staged_list=$work/$number.new
}

# Stages the deletion of PATH if imirror created it and no package manager or tool still needs it.
delete_unless_needed() { # PATH
  # A link that was built into a read-only image must not prevent an undo.
  if [ "$1" = "$COMMAND_LINK" ] && is_read_only "$1"; then return 0; fi
  for list in files others; do
    while read -r _ needed; do [ "$needed" != "$1" ] || return 0; done <"$work/$list"
  done
  ! is_ours "$1" || { stage_change "$root$1" && print_line "- $1" >>"$work/obsolete"; }
}

# Splits the list of installed files. The files of the given package managers and tools go to $work/dropped, and all
# other lines are kept. $work/dropped is in reverse order of installation, so that a setting is deleted before the
# program that it refers to.
drop_families() { # "FAMILY…"
  cat "$work/known" "$work/known_failed" | while read -r owner path; do
    if is_listed "${owner#!}" "$1"; then
      [ "$owner" != "${owner#!}" ] || print_line "$path"
    else
      print_line "$owner $path" >>"$work/others"
    fi
  done | reverse_lines >"$work/dropped"
}

# Prints the lines of the input in reverse order.
reverse_lines() {
  sed '1!G;h;$!d'
}

# Deletes the files of a previous run that are no longer needed, but keeps the files of package managers and tools that
# this run did not configure.
# Reads $chosen and $left_out.
remove_obsolete_files() {
  drop_families "- $chosen$left_out"
  while IFS= read -r dropped; do delete_unless_needed "$dropped"; done <"$work/dropped"
}

# Deletes the files of the package managers and tools in $removed. The shared files are deleted too if nothing else
# remains set up.
# Reads $removed and $known_families.
remove_files() {
  remaining=''
  for name in $known_families; do
    # A tool that this script does not know was set up by another imirror version. --undo without --family removes that
    # tool's files too.
    [ -n "$families" ] || is_listed "$name" "$FAMILIES" || removed="$removed $name"
    is_listed "$name" "$removed" || remaining=yes
  done
  [ -n "$remaining" ] || removed="$removed -"
  drop_families "$removed"
  while IFS= read -r dropped; do
    # bash caches the locations of commands, so an open shell may still try the deleted wrapper.
    case $dropped in
      *bin/imirror-*) ;;
      *bin/*) ! is_ours "$dropped" || queue_result "If an open shell reports that $dropped does not exist, run: hash -r" ;;
    esac
    delete_unless_needed "$dropped"
  done <"$work/dropped"
  if [ -n "$remaining" ]; then stage_file_list; else stage_change "$root$HERE/files"; fi
}

# Immediately deletes the given files of FAMILY, or all of its files. A rollback restores them.
uninstall_files() { # FAMILY [PATH…]
  withdrawn=$1
  shift
  if [ $# = 0 ]; then
    grep "^$withdrawn " "$work/files"
  else
    for dropped; do print_line "$withdrawn $dropped"; done
  fi >"$work/going"
  grep -xF -f "$work/going" "$work/files" | reverse_lines >"$work/dropped"
  grep -vxF -f "$work/going" "$work/files" >"$work/list"
  mv "$work/list" "$work/files"
  while read -r _ dropped; do
    delete_unless_needed "$dropped"
    commit
  done <"$work/dropped"
  stage_file_list
  commit
}

# Handles a failed test: deletes the installed file PATH, or all files of the current package manager or tool if PATH is
# `-`. Reports the reason, and saves it in the list of installed files.
# Reads $family.
uninstall_and_report() { # PATH "SUBJECT: REASON"
  report_bypass hook "$2"
  print_line "!$family $1 $(print_line "${skipped#*: }" | sed -n 1p)" >>"$work/failed"
  if [ "$1" = - ]; then uninstall_files "$family"; else uninstall_files "$family" "$1"; fi
}

# Succeeds if --check or --status should skip PATH because its test failed during the last setup, and reports the saved
# reason. The test would most likely fail again, so the missing file does not count as a pending change.
# Reads $family.
failed_last_time() { # PATH
  [ "$action" != setup ] && [ -s "$work/known_failed" ] || return
  while read -r owner failed_path reason; do
    [ "$owner $failed_path" = "!$family $1" ] || continue
    report_bypass hook "$reason (at the last setup; run $SELF to repeat the test)"
    return 0
  done <"$work/known_failed"
  return 1
}

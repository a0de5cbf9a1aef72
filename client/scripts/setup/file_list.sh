
# === $HERE/files, the list of installed files. It has three kinds of lines:
#   FAMILY PATH          a file of this family, or of all families if FAMILY is `-`
#   - PATH/              a directory that the setup created
#   !FAMILY PATH REASON  a file that was removed again because its test failed; `-` is the whole family
#
# In $work, `known` has the installed files, `files` those of this run, and `others` the lines that this run preserves.

# Reads the installed list.
# Sets $known_families.
read_file_list() {
  known_families=''
  [ -f "$root$HERE/files" ] || return 0
  while read -r owner path; do
    case $owner:$path in
      '!'*) say "$owner $path" >>"$work/known_failed" ;;
      *:*/) say "${path%/}" >>"$work/directories" ;;
      ?*:/?*)
        say "$owner $path" >>"$work/known"
        is_listed "$owner" "- $known_families" || known_families="$known_families $owner"
        ;;
    esac
  done <"$root$HERE/files"
}

# Adds PATH to the files of the current family.
# Reads $family.
list_file() { # PATH
  record_directory "${1%/*}"
  while IFS= read -r listed_line; do [ "$listed_line" != "$family $1" ] || return 0; done <"$work/files"
  say "$family $1" >>"$work/files"
}

# Makes the paths in the input the files of the current family. For families that write and delete their files
# themselves: only --undo and `withdraw` delete these files.
# Reads $family and $is_committed.
list_files() {
  say "$family" >>"$work/self_managed"
  grep -v "^$family " "$work/files" >"$work/list"
  mv "$work/list" "$work/files"
  while IFS= read -r listed; do list_file "$listed"; done
  [ -z "$is_committed" ] || { stage_file_list && commit; }
}

# Records the directories that have to be created, so that they can be removed again once they are empty.
record_directory() { # PATH
  [ -n "$1" ] && [ ! -d "$root$1" ] || return 0
  record_directory "${1%/*}"
  say "$1" >>"$work/directories"
}

# Stages the list in its current state.
stage_file_list() {
  { sed 's,.*,- &/,' "$work/directories" | sort -u && cat "$work/others" "$work/files" "$work/failed"; } |
    # Group the lines by family, so that their order does not depend on which families this run has set up.
    sort -s -k 1,1 >"$work/list" || no_room
  change "$root$HERE/files" "$work/list"
}

# Deletes PATH if it is ours and no family needs it any longer.
delete_unless_needed() { # PATH
  for list in files others; do
    while read -r _ needed; do [ "$needed" != "$1" ] || return 0; done <"$work/$list"
  done
  ! is_ours "$1" || change "$root$1"
}

# Preserves the lines of all families but the given ones, and writes the files of the given ones to $work/dropped, in
# reverse order. Deleting them in that order means that no setting refers to a missing program.
drop_families() { # "FAMILY…"
  cat "$work/known" "$work/known_failed" 2>/dev/null | while read -r owner path; do
    if is_listed "${owner#!}" "$1"; then
      [ "$owner" != "${owner#!}" ] || { [ -z "$undo" ] && grep -qxF -e "$owner" "$work/self_managed"; } || say "$path"
    else
      say "$owner $path" >>"$work/others"
    fi
  done | reverse_lines >"$work/dropped"
}

# Prints the lines of the input in reverse order.
reverse_lines() {
  sed '1!G;h;$!d'
}

# Deletes the files of a previous run that are no longer needed, but keeps those of families that this run did not
# configure.
# Reads $chosen and $left_out.
remove_obsolete_files() {
  drop_families "- $chosen$left_out"
  while IFS= read -r dropped; do delete_unless_needed "$dropped"; done <"$work/dropped"
}

# Deletes the files of the families in $removed. Shared files are deleted with the last family.
# Reads $removed and $known_families.
remove_files() {
  remaining=''
  for name in $known_families; do
    # A family that this script does not know was set up by another version, and is removed by a complete undo.
    [ -n "$families" ] || is_listed "$name" "$FAMILIES" || removed="$removed $name"
    is_listed "$name" "$removed" || remaining=yes
  done
  [ -n "$remaining" ] || removed="$removed -"
  drop_families "$removed"
  while IFS= read -r dropped; do
    # bash caches the locations of commands, so an open shell may still try the deleted wrapper.
    case $dropped in
      *bin/imirror-setup) ;;
      *bin/*) ! is_ours "$dropped" || tell "If an open shell reports that $dropped does not exist, run: hash -r" ;;
    esac
    delete_unless_needed "$dropped"
  done <"$work/dropped"
  if [ -n "$remaining" ]; then stage_file_list; else change "$root$HERE/files"; fi
}

# Immediately deletes the given files of FAMILY, or all of its files. A rollback restores them.
withdraw() { # FAMILY [PATH…]
  withdrawn=$1
  shift
  if [ $# = 0 ]; then
    grep "^$withdrawn " "$work/files"
  else
    for dropped; do say "$withdrawn $dropped"; done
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

# Withdraws PATH, or the whole current family if PATH is `-`, and reports and remembers why its test failed.
# Reads $family.
give_up() { # PATH "SUBJECT: REASON"
  leave "$2"
  say "!$family $1 $(say "${skipped#*: }" | sed q)" >>"$work/failed"
  if [ "$1" = - ]; then withdraw "$family"; else withdraw "$family" "$1"; fi
}

# Succeeds if --check or --status should skip PATH because the last setup gave it up. Another setup would most likely
# give it up again, and so change nothing. Repeats the reason.
# Reads $family.
failed_last_time() { # PATH
  [ "$action" != setup ] && [ -e "$work/known_failed" ] || return
  while read -r owner failed_path reason; do
    [ "$owner $failed_path" = "!$family $1" ] || continue
    leave "$reason (at the last setup; run $SELF to repeat the test)"
    return 0
  done <"$work/known_failed"
  return 1
}


# === Recovery after a power cut. Earlier versions did not flush their files, so a power cut could leave all of them
# empty, including the list of installed files.

# Rebuilds an empty list of installed files from the files that a complete setup would install and that exist.
# Sets $known_families.
recover_file_list() {
  [ -e "$root$HERE/files" ] && [ ! -s "$root$HERE/files" ] || return 0
  provide_binary
  print_possible_files | while read -r owner path; do
    ! exists "$root$path" || ! is_ours "$path" || say "$owner $path"
  done >"$work/existing"
  # All tools share the systemd units and the login script, so those files do not show which tools are set up.
  owners=$(grep -v -e " $UNITS/" -e ' /etc/profile.d/' "$work/existing" | sed 's/ .*//' | tr '\n' ' ')
  while read -r owner path; do
    is_listed "$owner" "$owners" || continue
    say "$owner $path"
    case ${path%/*} in *imirror*) say "- ${path%/*}/" ;; esac
  done <"$work/existing" >"$work/recovered"
  read_file_list "$work/recovered"
}

# Prints a `FAMILY PATH` line for each file that a setup of all families would install. Overwrites the variables of the
# current run, so call it in a subshell.
print_possible_files() {
  TMPDIR=$work dry_run=yes undo='' families=$FAMILIES requested='all builds'
  make_work_directory
  for name in $FAMILIES; do prepare "$name"; done
  stage_file_list
  process_tools true setup
  cat "$staged_list"
  printf -- '- %s\n' "$SELF" "$MANUAL_PAGE" "$BINARY_FILE" "$BINARY" "$EXEC_LINK" "$HERE/site" "$HERE/nodes" \
    "$HERE/bases" "$HERE/exclusions" "$COMMAND_LINK" | grep -vxF -e "- $PACKAGE_SCRIPT"
}

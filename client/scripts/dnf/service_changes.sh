
# --- PackageKit rewrites a copied .repo file when a user enables or disables a repository. Only the changed keys are
# written back to the original. PackageKit therefore cannot remove a repository.

# Applies the changes that PackageKit has made in the copied .repo files to the original files.
# Reads $work.
write_changes_back() {
  print_files_named '*.repo' "$work/repos.d" | sed "s,^$work/repos.d,," | while IFS= read -r original; do
    if [ ! -e "$work/written$original" ]; then
      # This file is new: a package script added it through dnf.
      [ -e "$original" ] || cp "$work/repos.d$original" "$original" || exit
      rm -f "$work/repos.d$original"
    elif [ -f "$original" ] && ! is_same "$work/repos.d$original" "$work/written$original"; then
      cp "$work/repos.d$original" "$work/changed" && print_changed_keys "$original" >"$work/keys" || exit
      while read -r id key; do
        print_with_key "$id" "$key" "$original" >"$work/new" && write_back "$original" <"$work/new" || exit
      done <"$work/keys"
      mv -f "$work/changed" "$work/written$original" || exit
    fi
  done
}

# Prints the keys that PackageKit has changed in its copy of a .repo file: those whose values are in neither the
# generated copy nor the original. Node URLs are ignored, because they come from an older copy that PackageKit still had
# in memory.
# Reads $work.
print_changed_keys() { # FILE
  { print_keys_by_id "$work/written$1" && print_keys_by_id "$1"; } | remove_separators >"$work/before" &&
    {
      cat "$HERE/nodes" "$work/nodes" 2>/dev/null | sed 's,.*,] baseurl=http://&/,'
      printf '%s\n' "=file://$work/"
    } >"$work/ours" || return
  lines=$(print_keys_by_id "$work/changed" | remove_separators | grep -nvxF -f "$work/before" | sed 's/:.*/p/')
  print_keys_by_id "$work/changed" | sed -n -e "$lines" | grep -vF -f "$work/ours" || :
}

# Prints each setting of a .repo file as `[ID] KEY=VALUE`.
# Uses no variables.
print_keys_by_id() { # FILE
  print_keys "$1" | sed -n '/^\[/{h;d;};G;s/\(.*\)\n\(.*\)/\2 \1/p'
}

# Removes spaces, tabs, commas and semicolons from the input before .repo settings are compared, because libdnf
# reformats multi-line values.
# Uses no variables.
remove_separators() {
  tr -d ' \t,;'
}

# Prints FILE with the key replaced, or inserted at the start of its section if it is new.
# Uses no variables.
print_with_key() { # [ID] KEY=VALUE FILE
  is_new=yes is_inside='' is_replaced=''
  ! print_keys_by_id "$3" | grep -qF -e "$1 ${2%%=*}=" || is_new=''
  while IFS= read -r line || [ -n "$line" ]; do
    case $is_replaced:$line in yes:[[:space:]]*[![:space:]]*) continue ;; esac
    is_replaced=''
    case $is_inside:$line in
      *:"$1"*) is_inside=yes line=$line${is_new:+$newline$2} ;;
      *:\[*) is_inside='' ;;
      yes:"${2%%=*}"[=[:space:]]*) is_replaced=yes line=$2 ;;
    esac
    printf '%s\n' "$line"
  done <"$3"
}

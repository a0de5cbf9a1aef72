
# --- PackageKit rewrites a copied .repo file when a user enables or disables a repository. Only the changed keys are
# written back to the original.

write_changes_back() {
  find "$here/repos.d" -name '*.repo' 2>/dev/null | sed "s,^$here/repos.d,," | while IFS= read -r original; do
    if [ ! -e "$here/written$original" ]; then
      # This file is new: a package script added it through dnf.
      [ -e "$original" ] || cp "$here/repos.d$original" "$original" || exit
      rm -f "$here/repos.d$original"
    elif [ -f "$original" ] && ! is_same "$here/repos.d$original" "$here/written$original"; then
      cp "$here/repos.d$original" "$here/changed" && changed_keys "$original" >"$here/keys" || exit
      while read -r id key; do
        with_key "$id" "$key" "$original" >"$here/new" && write_back "$original" <"$here/new" || exit
      done <"$here/keys"
      mv -f "$here/changed" "$here/written$original" || exit
    fi
  done
}

# Prints the changed keys whose values are in neither the generated copy nor the original. Node URLs are ignored,
# because they come from an older copy that PackageKit still had in memory.
changed_keys() { # FILE
  { keys_by_id "$here/written$1" && keys_by_id "$1"; } | squeeze >"$here/before" &&
    { nodes | sed 's,.*,] baseurl=http://&/,' && printf '%s\n' "=file://$here/"; } >"$here/ours" || return
  lines=$(keys_by_id "$here/changed" | squeeze | grep -nvxF -f "$here/before" | sed 's/:.*/p/')
  keys_by_id "$here/changed" | sed -n -e "$lines" | grep -vF -f "$here/ours" || :
}

# Prints each key as `[ID] KEY=VALUE`.
keys_by_id() { # FILE
  keys "$1" | sed -n '/^\[/{h;d;};G;s/\(.*\)\n\(.*\)/\2 \1/p'
}

# Removes separators before a comparison, because libdnf reformats multi-line values.
squeeze() {
  tr -d ' \t,;'
}

# Prints FILE with the key replaced, or inserted at the start of its section if it is new.
with_key() { # [ID] KEY=VALUE FILE
  is_new=yes is_inside='' is_replaced=''
  ! keys_by_id "$3" | grep -qF -e "$1 ${2%%=*}=" || is_new=''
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

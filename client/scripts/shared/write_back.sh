
# --- Shared by the programs that give a service, such as PackageKit, a modified copy of a configuration file. When the
# service edits the copy, the edit must be written back to the original file.

# Atomically replaces FILE with standard input, keeping its owner and permissions.
# Uses no variables.
write_back() { # FILE
  real=$(readlink -f "$1")
  beside=${real%/*}/.${real##*/}.imirror.new
  cp -p "$real" "$beside" && cat >"$beside" && mv -f "$beside" "$real" && return
  rm -f "$beside"
  return 1
}

# Compares two files without cmp, which minimal systems lack.
# Uses no variables.
is_same() { # FILE FILE
  [ "$(cat "$1")" = "$(cat "$2")" ]
} 2>/dev/null

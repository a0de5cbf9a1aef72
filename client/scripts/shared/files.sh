
# --- Shared by the hooks for dnf and zypper: replacements for `find`, which minimal images lack

# Prints the paths of all files under DIRECTORY whose names match PATTERN. Globbing must be enabled.
# Uses no variables.
print_files_named() { # PATTERN DIRECTORY
  for found_path in "$2"/*; do
    if [ -d "$found_path" ] && [ ! -h "$found_path" ]; then
      print_files_named "$1" "$found_path"
    else
      # shellcheck disable=SC2254
      case ${found_path##*/} in $1) printf '%s\n' "$found_path" ;; esac
    fi
  done
}

# Succeeds if any FILE was modified after REFERENCE. In some shells, `test -nt` compares only whole seconds.
# Uses no variables.
is_any_newer_than() { # REFERENCE FILE…
  file_times=$(TZ=UTC0 stat -c %y "$@") || return
  [ "$(printf '%s\n' "$file_times" | sort | sed '$!d')" != "${file_times%%"$newline"*}" ]
}

# Sets $age to the seconds since FILE was modified, and $current_time, which later calls reuse. Fails if FILE is
# dated in the future, because the clock has then been corrected. A minute allows for files that this run has written.
read_age() { # FILE
  : "${current_time:=$(exec date +%s)}"
  age=$(exec stat -c %Y "$1") && age=$((current_time - age)) && [ "$age" -gt -60 ]
} 2>/dev/null

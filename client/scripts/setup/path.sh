
# === Wrappers, which have the name of a package manager and come before it in PATH. The order of PATH varies between
# distributions, and between sudo, root's login shell and services, so the script checks the PATH of each of these
# environments.

# Installs the wrapper in the directory that precedes the package manager in the most PATHs. Fails if a sudo rule would
# block the wrapper.
# Reads $family. Sets $place to the wrapper's directory, $real_directory to the package manager's, and $forbidden to
# the first path that a sudo rule would block.
stage_wrapper() { # NAME
  real_directory=''
  for directory in /usr/bin /usr/sbin /bin /sbin; do
    if [ -x "$root$directory/$1" ] && ! is_ours "$directory/$1"; then
      real_directory=$directory
      break
    fi
  done
  find_paths >"$work/paths"
  place='' best_count=-1 forbidden=''
  for directory in /usr/local/bin /usr/local/sbin /usr/sbin; do
    ! is_same_directory "$directory" "$real_directory" || continue
    [ ! -e "$root$directory/$1" ] || is_ours "$directory/$1" || continue
    count=0
    while read -r user path; do
      if [ -n "$path" ] && precedes_real_program "$directory"; then
        count=$((count + 1))
        if [ "$user" = "$sudo" ] && sudo_forbids "$directory/$1"; then
          forbidden=${forbidden:-$directory/$1}
          continue 2
        fi
      fi
    done <"$work/paths"
    [ "$count" -le "$best_count" ] || place=$directory best_count=$count
  done
  if [ -z "$place" ] && [ -n "$forbidden" ]; then
    report_sudo_rule "$real_directory/$1" "$forbidden"
    return 1
  fi
  [ -n "$place" ] || place=/usr/local/bin
  stage_file "$place/$1" 755 shell_program "$1"
  report_path_order "$1" "$place"
  [ -z "$real_directory" ] ||
    queue_note "Cron jobs and scripts that call $real_directory/$1 by its full path bypass the cache."
}

# Reports each PATH in $work/paths in which the package manager comes before its wrapper.
# Reads $real_directory and $sudo.
report_path_order() { # NAME WRAPPER_DIRECTORY
  while read -r user path; do
    if [ -z "$path" ] || precedes_real_program "$2"; then continue; fi
    queue_not_cached "$1 when run by $user: $real_directory comes before the imirror wrapper in PATH"
    # The PATH of this run, which may be a cron job, says nothing about the machine unless sudo has set it.
    [ "$user:$sudo" = you:sudo ] || record_verdict hook "$skipped"
  done <"$work/paths"
}

# Tells the administrator how an open shell finds the wrappers that this run has written.
suggest_rehash() {
  ! grep -Eq 'bin/(apk|dnf5?|microdnf|pacman|yum|zypper)$' "$work/changed" ||
    queue_suggestion 'A shell that has already run the package manager bypasses the cache until you run: hash -r'
}

# Reports that a package manager gets no wrapper because of `sudo_forbids`.
report_sudo_rule() { # PROGRAM_PATH WRAPPER_PATH
  report_bypass hook \
    "${1##*/}: a sudo rule names $1 and would block the imirror wrapper. Add $2 to the rule and run the setup again"
}

# Succeeds if a sudo rule names the package manager's path or directory but not the wrapper's path. Such a rule would
# stop matching once the wrapper is installed. Rules that allow a command and rules that deny it both count.
sudo_forbids() { # WRAPPER_PATH
  for rules_directory in /usr/etc /etc; do
    cat "$root$rules_directory/sudoers" 2>/dev/null
    for_each_file "$root$rules_directory/sudoers.d" '*' cat
  done | grep -v -e '^[[:space:]]*#' -e '^[[:space:]]*Defaults' >"$work/rules"
  ! grep -qF -e "$1" "$work/rules" &&
    grep -Eq "(^|[^[:alnum:]_/])(/usr)?/s?bin/(${1##*/}|[*]?)([[:space:],]|\$)" "$work/rules"
}

# Prints a `USER PATH` line for each environment that can run a package manager: the current shell, sudo, root's login
# shell and systemd services. Sets $sudo to the USER of the line that applies under sudo.
find_paths() {
  sudo=sudo
  if [ -n "$root" ]; then
    secure=$(cat "$root"/usr/etc/sudoers "$root"/etc/sudoers 2>/dev/null |
      sed -n 's/^Defaults.*secure_path *= *"\{0,1\}\([^"]*\).*/\1/p' | tail -n 1)
    print_line "sudo ${secure:-/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin}"
    return
  fi
  print_line "you $PATH"
  if [ -n "${SUDO_USER:-}" ]; then sudo=you; else print_line "sudo $(path_under sudo -n sh -c)"; fi
  print_line "root $(path_under env -i HOME="$(print_root_home)" USER=root LOGNAME=root TERM=dumb sh -lc)"
  print_line "services $(timeout 5 systemctl show-environment 2>/dev/null </dev/null | sed -n 's/^PATH=//p')"
}

# Prints root's home directory. Under sudo, $HOME can belong to a user, whose profile root must not run.
print_root_home() {
  sed -n 's/^root:.*:\([^:]*\):[^:]*$/\1/p' /etc/passwd 2>/dev/null | grep . || print_line /root
}

# Prints the PATH that is in effect under COMMAND, which must accept a shell command as its last argument.
path_under() { # COMMAND…
  # shellcheck disable=SC2016
  timeout 5 "$@" 'printf "\nPATH %s\n" "$PATH"' 2>/dev/null </dev/null | sed -n 's/^PATH //p'
}

# Succeeds unless the package manager's directory comes before DIRECTORY in $path.
# Reads $path and $real_directory.
precedes_real_program() { # DIRECTORY
  rest=$path:
  while [ -n "$rest" ]; do
    entry=${rest%%:*} rest=${rest#*:}
    [ "$entry" != "$1" ] || return 0
    [ -n "$entry" ] || continue
    ! is_same_directory "$entry" "$real_directory" || return
    ! is_same_directory "$entry" "$1" || return 0
  done
}

# Compares two directories after resolving symbolic links, because /bin is often a link to /usr/bin.
is_same_directory() { # DIRECTORY DIRECTORY
  [ "$1" = "$2" ] || [ "$(cd -P "$root$1" && pwd)" = "$(cd -P "$root$2" && pwd || echo none)" ]
} 2>/dev/null

# Tests the wrapper by requesting from the node every repository that the wrapper would redirect there.
# Reads $node. Sets $user_agent and $ready, and $why on failure.
check_wrapper() { # NAME USER-AGENT
  user_agent=$2
  wrapper=$(sed -n "s,^$1 \\(/usr/.*bin/$1\\)\$,\\1,p" "$work/files" | sed -n 1p)
  "$wrapper" --imirror >"$work/shown" 2>/dev/null </dev/null || {
    why="$wrapper cannot run on this machine"
    return 1
  }
  while IFS= read -r line; do
    name=${line#??}
    name=${name# }
    case $line in
      '#+ '*)
        at=${name##* }
        name=${name% *}
        name=${name%/*/APKINDEX.tar.gz}
        name=${name%/*/Packages.adb}
        if node_stores "$at"; then record_cached "$name"; else report_uncached_repository "$name" "$why"; fi
        ;;
      '#- '*) report_uncached_repository "${name%%: *}" "${name#*: }" ;;
    esac
  done <"$work/shown"
}

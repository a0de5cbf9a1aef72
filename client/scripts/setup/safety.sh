
# === Protection from other users. This script runs as root, so no ordinary user may be able to block it or to choose
# what it reads and runs.

# Prints the first directory, link or file on the way to any PATH under ROOT that an ordinary user can change.
# client/src/tools/ownership.rs explains the rule. Only `ls` shows an access control list on a minimal system.
# shellcheck disable=SC2012
user_controlled() ( # ROOT PATH…
  cd "$1/" && shift || exit
  for rest; do
    shift
    rest=$rest/ resolved=.
    # The limit ends a loop of links.
    while [ -n "$rest" ] && [ $# -lt 400 ]; do
      name=${rest%%/*} rest=${rest#*/}
      case $name in '' | .) continue ;; ..) resolved=${resolved%/*} && continue ;; esac
      set -- "$@" "$resolved/$name"
      [ -h "$resolved/$name" ] || { resolved=$resolved/$name && continue; }
      rest=$(readlink "$resolved/$name")/$rest
      case $rest in /*) resolved=. ;; esac
    done
  done
  users="0 $(id -u)" groups="0 $(id -g)"
  staff=$(sed -n 's/^staff:[^:]*:\([0-9]*\):.*/\1/p' etc/group)
  [ -z "$staff" ] || [ -z "$(find usr/local -maxdepth 0 -group "$staff" -perm -020)" ] || groups="$groups $staff"
  QUOTING_STYLE=literal ls -ldn . "$@" | while read -r mode _ owner group name; do
    case $name in */*) name=/${name#*/} ;; *) users="$users $owner" && continue ;; esac
    is_listed "$owner" "$users" && case $mode in
      [!d-]* | d????????[tT]*) ;;
      ????????w* | ?????w????+) false ;;
      ?????w*) is_listed "$group" "$groups" ;;
    esac && continue
    print_line "${name%% -> *}" && break
  done
) 2>/dev/null

# Fails if a user could replace the hooks, the binary or this script, which run as root.
check_own_directories() {
  unsafe=$(user_controlled "$root" "$HERE/files" "$HERE/apt" "$BINARY" "$BINARY_FILE" "$SELF")
  [ -z "$unsafe" ] || fail "nothing was changed: a user other than root can change $unsafe, from which root would run \
imirror's files. Make root its owner, and remove the write permission of other users"
}

# Makes a second run of this script wait, because that run must read the list of installed files after this run has
# written it. Only root can open the lock file, because any user who can open a file can hold its lock.
# Sets $lock_file and $is_locked.
lock() {
  command -v flock >/dev/null || return 0
  lock_file=$root/run/.imirror-setup.lock
  [ -w "$root/run" ] || lock_file=$root/etc/.imirror-setup.lock
  umask 077
  while { true >>"$lock_file"; } 2>/dev/null; do
    exec 9<>"$lock_file"
    flock -n 9 || { print_line 'imirror: waiting for another imirror-setup or imirror-refresh.service' >&2 && flock 9; }
    # Content means that the previous holder has deleted this file, which then excludes nobody.
    read -r _ <&9 || { is_locked=yes && break; }
  done
  umask 022
}

# Deletes the lock file and releases its lock. Child processes inherit the lock and may outlive this script.
# Reads $lock_file.
unlock() {
  rm -f "$lock_file" && print_line deleted >&9
  flock -u 9
} 2>/dev/null


# === Protection from other users. This script runs as root, so no ordinary user may be able to block it or to choose
# what it reads and runs.

# Prints those of the given paths that another user can change. Prints nothing for a system image, whose owner is
# trusted.
user_controlled() { # PATH…
  [ -n "$root" ] || find -H "$@" -maxdepth 0 \( ! -user 0 ! -user "$(id -u)" -o -perm -002 ! -perm -1000 \)
} 2>/dev/null

# Fails if a user could replace the hooks or the binary, which run as root.
check_own_directories() {
  unsafe=$(user_controlled /usr/local "${HERE%/*}" "$HERE" "${BINARY_FILE%/*/*}" "${BINARY_FILE%/*}" | sed q)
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
    flock -n 9 || { say 'imirror: waiting for another imirror-setup or imirror-refresh.service' >&2 && flock 9; }
    # Content means that the previous holder has deleted this file, which then excludes nobody.
    read -r _ <&9 || { is_locked=yes && break; }
  done
  umask 022
}

# Deletes the lock file and releases its lock. Child processes inherit the lock and may outlive this script.
# Reads $lock_file.
unlock() {
  rm -f "$lock_file" && say deleted >&9
  flock -u 9
} 2>/dev/null

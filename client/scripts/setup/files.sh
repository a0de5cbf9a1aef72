
# === File changes. All changes are staged in the private directory $work before any is applied. For change number N,
# the file N.path holds the target path and N.new holds the new content. If N.new is missing, the target is deleted.

OURS='Written by imirror'
OURS_ONCE='Written by `imirror client-config'

make_work_folder() {
  for work in "${TMPDIR:-/tmp}" /var/tmp /run; do
    work=$work/imirror-setup.$$
    (umask 077 && mkdir "$work") 2>/dev/null || continue
    changes=0 changed=0 moved=''
    trap clean_up EXIT
    trap 'exit 1' HUP INT PIPE TERM
    for list in said notes files known folders others bound; do : >"$work/$list"; done
    return
  done
  fail "cannot create a temporary directory; set TMPDIR to a writable directory"
}

no_room() {
  fail "nothing was changed: cannot write to $work; set TMPDIR to a directory with free space"
}

clean_up() {
  ignore_signals
  [ -z "$moved" ] || put_back
  rm -rf "$work"
  # Unlock explicitly, because child processes inherit the lock and may outlive this script.
  [ -z "$is_locked" ] || flock -u 9
}

# Protects short steps that would leave stray files behind if they were interrupted.
ignore_signals() {
  trap '' HUP INT PIPE TERM
}

# Makes a concurrent run wait, because it must read the list of files that this run writes.
lock() {
  command -v flock >/dev/null || return 0
  exec 9<"$root/etc"
  ! flock 9 || is_locked=yes
}

# Stages the output of COMMAND as a file of $family. Sets $taken instead if PATH exists and does not belong to imirror.
write() { # PATH MODE COMMAND…
  written=$1 mode=$2
  shift 2
  if [ -e "$root$written" ] && ! is_ours "$written"; then
    taken=$written
    return
  fi
  { "$@" >"$work/written" && chmod "$mode" "$work/written"; } || no_room
  record_folder "${written%/*}"
  grep -qxF -e "$family $written" "$work/files" || say "$family $written" >>"$work/files"
  change "$root$written" "$work/written"
}

is_ours() { # PATH
  case $1 in "$HERE"/*) return ;; esac
  [ -f "$root$1" ] && grep -q -e "$OURS" -e "$OURS_ONCE" "$root$1"
}

# Records the directories that have to be created, so that they can be removed again once they are empty.
record_folder() { # PATH
  [ -n "$1" ] && [ ! -d "$root$1" ] || return 0
  record_folder "${1%/*}"
  say "$1" >>"$work/folders"
}

# Stages the replacement of PATH by FILE, which is moved, or the deletion of PATH if FILE is omitted. The last change to
# a path wins.
change() { # PATH [FILE]
  number=0 found=''
  while next_change; do [ "$path" != "$1" ] || found=$number; done
  if [ -z "$found" ]; then
    changes=$((changes + 1)) found=$changes
    printf '%s\n' "$1" >"$work/$found.path" || no_room
  fi
  rm -f "$work/$found.new"
  [ $# = 1 ] || mv "$2" "$work/$found.new" || no_room
}

# Advances to the next staged change. Sets $number, $path, and the temporary names $new and $old in the same directory.
next_change() {
  [ "$number" -lt "$changes" ] || return 1
  number=$((number + 1))
  IFS= read -r path <"$work/$number.path"
  new=${path%/*}/.${path##*/}.imirror.new
  old=${path%/*}/.${path##*/}.imirror.old
}

# Succeeds if the current change would alter the target.
is_needed() {
  if [ -e "$work/$number.new" ]; then
    [ ! -f "$path" ] || [ "$(content "$path")" != "$(content "$work/$number.new")" ]
  else
    [ -e "$path" ]
  fi
}

# Prints a file's executable flag and content for comparison. Minimal systems have neither cmp nor diff.
content() { # FILE
  [ ! -x "$1" ] || echo program
  cat "$1"
  echo .
}

# Applies the staged changes. Every step that can fail for lack of disk space or permissions runs before the first file
# is replaced.
commit() {
  moved=0
  for step in stage move; do
    number=0
    while next_change; do
      [ $step = move ] || ! is_needed || : >"$work/$number.needed"
      [ ! -e "$work/$number.needed" ] || "$step" 2>"$work/error" || blame
    done
  done
}

stage() {
  changed=$((changed + 1))
  mkdir -p "${path%/*}" && rm -f "$new" "$old" &&
    if [ -e "$path" ]; then ln "$path" "$old" 2>/dev/null || cp -p "$path" "$old"; fi &&
    if [ -e "$work/$number.new" ]; then cp -p "$work/$number.new" "$new"; fi
}

move() {
  moved=$number
  if [ -e "$new" ]; then mv -f "$new" "$path"; else rm -f "$path"; fi
}

blame() {
  IFS= read -r why <"$work/error" || why='permission denied'
  case $why in
    *Read-only*) ! command -v transactional-update >/dev/null || why="$why; run this in \`transactional-update shell\`" ;;
    *) [ -w "${path%/*}" ] || why="$why; run this as root" ;;
  esac
  fail "nothing was changed: cannot change $path: $why"
}

# Makes the changes permanent. No rollback is possible after this point.
accept() {
  ignore_signals
  moved='' number=0 units=''
  while next_change; do
    rm -f "$old"
    [ -e "$path" ] || forget_compiled "$path"
    case $path in /etc/systemd/*) units=yes ;; esac
  done
  [ -z "$units" ] || reload_units
  leave_folders
} 2>/dev/null

# Removes the bytecode cache of a deleted Python file, which would otherwise be left behind.
forget_compiled() { # PATH
  case $1 in *.py) ;; *) return 0 ;; esac
  module=${1##*/}
  each "${1%/*}/__pycache__" "${module%.py}.*.pyc" rm -f
  rmdir "${1%/*}/__pycache__"
} 2>/dev/null

# Rolls back after an error or a signal. Changes are reverted in reverse order, so that no setting refers to a missing
# program.
put_back() {
  left=$changes
  while [ "$left" -gt 0 ]; do
    left=$((left - 1)) number=$left
    next_change
    rm -f "$new"
    if [ -e "$old" ]; then
      mv -f "$old" "$path"
      rm -f "$old"
    elif [ -e "$work/$number.needed" ] && [ "$moved" -ge "$number" ]; then
      rm -f "$path"
      forget_compiled "$path"
    fi
  done
  leave_folders
} 2>/dev/null

# Removes the directories that the setup created, if they are empty.
leave_folders() {
  sort -r "$work/folders" | while IFS= read -r folder; do rmdir "$root$folder"; done
} 2>/dev/null

show_changes() {
  number=0
  while next_change; do
    is_needed || continue
    changed=$((changed + 1))
    [ "$path" != "$root$SELF" ] || continue
    [ -f "$path" ] && before=$path || before=/dev/null
    [ -e "$work/$number.new" ] && new=$work/$number.new || new=/dev/null
    if command -v diff >/dev/null; then
      diff -u "$before" "$new" | sed -e "1s,.*,--- $before," -e "2s,.*,+++ $path,"
    else
      printf -- '--- %s\n+++ %s\n' "$before" "$path"
      sed 's/^/-/' "$before"
      sed 's/^/+/' "$new"
    fi
  done
}

# --- The list of installed files, with one `FAMILY PATH` per line. Created directories end with a slash and belong to
# no family.

read_files() {
  cat "$root$HERE/files" >"$work/known" 2>/dev/null
  sed -n 's,^- \(.*\)/$,\1,p' "$work/known" >>"$work/folders"
}

# Updates the list of installed files. Deletes the files of a previous run that are no longer needed, but keeps those of
# families that this run did not configure.
keep_files() {
  while read -r family path; do
    case " - $chosen$left_out " in
      *" $family "*) case $path in */) ;; *) grep -qxF -e "$family $path" "$work/files" || change "$root$path" ;; esac ;;
      *) say "$family $path" >>"$work/others" ;;
    esac
  done <"$work/known"
  { sed 's,.*,- &/,' "$work/folders" | sort -u && cat "$work/others" && sed '/\/$/d' "$work/files"; } >"$work/list"
  change "$root$HERE/files" "$work/list"
}

# Removes files in reverse order, so that no setting refers to a missing program. Shared files are removed with the last
# family.
remove_files() {
  [ -z "$families" ] || while read -r family path; do
    case " - $families " in *" $family "*) ;; *) say "$family $path" >>"$work/others" ;; esac
  done <"$work/known"
  sed '1!G;h;$!d' "$work/known" >"$work/reversed"
  while read -r family path; do
    case $path in */) continue ;; esac
    if [ -s "$work/others" ]; then
      case " $families " in *" $family "*) ;; *) continue ;; esac
    fi
    # Keep a file that another family still needs.
    if is_ours "$path" && ! grep -q " $path\$" "$work/others"; then
      # bash caches the locations of commands, so an open shell may still try the deleted wrapper.
      case $path in "$SELF") ;; *bin/*) tell "If an open shell reports that $path does not exist, run: hash -r" ;; esac
      change "$root$path"
    fi
  done <"$work/reversed"
  if [ -s "$work/others" ]; then
    { sed -n '/^- /p' "$work/known" && cat "$work/others"; } >"$work/list"
    change "$root$HERE/files" "$work/list"
  else
    change "$root$HERE/files"
  fi
}

# Immediately deletes the given files of FAMILY, or all of its files. A rollback does not restore them.
withdraw() { # FAMILY [PATH…]
  withdrawn=$1
  shift
  if [ $# = 0 ]; then grep "^$withdrawn " "$work/files"; else printf '%s\n' "$@" | sed "s/^/$withdrawn /"; fi >"$work/going"
  grep -xF -f "$work/going" "$work/files" | sed '1!G;h;$!d' >"$work/reversed"
  for list in "$work/files" "$root$HERE/files"; do
    grep -vxF -f "$work/going" "$list" >"$work/list"
    cp "$work/list" "$list"
  done
  while read -r _ path; do
    # Keep a file that another family still needs.
    if ! grep -q " $path\$" "$work/files"; then
      rm -f "$root$path" "$root${path%/*}/.${path##*/}.imirror.old"
      forget_compiled "$root$path"
    fi
  done <"$work/reversed"
}

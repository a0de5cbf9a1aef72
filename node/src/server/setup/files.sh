
# === Files. All are prepared in a private folder, $work, before the first takes its place: N.path names one, and N.new is what it
# becomes; without that it goes.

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
  # Programs that this one has started may live on, with the lock.
  [ -z "$is_locked" ] || flock -u 9
}

# For steps that are short, and leave files behind if they end in the middle.
ignore_signals() {
  trap '' HUP INT PIPE TERM
}

# A second run waits: it has to read the list of files that the first one leaves.
lock() {
  command -v flock >/dev/null || return 0
  exec 9<"$root/etc"
  ! flock 9 || is_locked=yes
}

write() { # PATH MODE COMMAND…: what the command says becomes a file of ours, of this $family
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

# One that has to be made. It goes when nothing is left in it.
record_folder() { # PATH
  [ -n "$1" ] && [ ! -d "$root$1" ] || return 0
  record_folder "${1%/*}"
  say "$1" >>"$work/folders"
}

change() { # PATH [FILE]: the path becomes this file, which may be moved; without one it goes. Of several changes the last counts
  number=0 found=''
  while next_change; do [ "$path" != "$1" ] || found=$number; done
  if [ -z "$found" ]; then
    changes=$((changes + 1)) found=$changes
    printf '%s\n' "$1" >"$work/$found.path" || no_room
  fi
  rm -f "$work/$found.new"
  [ $# = 1 ] || mv "$2" "$work/$found.new" || no_room
}

next_change() { # its $number and $path, and beside that the $new file and the $old one
  [ "$number" -lt "$changes" ] || return 1
  number=$((number + 1))
  IFS= read -r path <"$work/$number.path"
  new=${path%/*}/.${path##*/}.imirror.new
  old=${path%/*}/.${path##*/}.imirror.old
}

is_needed() { # does this change make a difference?
  if [ -e "$work/$number.new" ]; then
    [ ! -f "$path" ] || [ "$(content "$path")" != "$(content "$work/$number.new")" ]
  else
    [ -e "$path" ]
  fi
}

content() { # FILE, and whether it is a program. The smallest systems have neither cmp nor diff
  [ ! -x "$1" ] || echo program
  cat "$1"
  echo .
}

# All steps that can fail for want of room or permission come before the first file takes its place.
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

# From here on nothing is put back.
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

# Python's compiled copy of a file would outlive it.
forget_compiled() { # PATH
  case $1 in *.py) ;; *) return 0 ;; esac
  module=${1##*/}
  each "${1%/*}/__pycache__" "${module%.py}.*.pyc" rm -f
  rmdir "${1%/*}/__pycache__"
} 2>/dev/null

# After an error or a signal, the last first: a setting goes before the program that it names.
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

leave_folders() { # those that were made for files of ours, when nothing is left in them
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

# --- The list of our files on the client: FAMILY PATH. Folders that were made for them end with a slash, and belong to all

read_files() {
  cat "$root$HERE/files" >"$work/known" 2>/dev/null
  sed -n 's,^- \(.*\)/$,\1,p' "$work/known" >>"$work/folders"
}

# Files of an earlier run that this one has not written go; those of other families stay.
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

# The last first: a setting goes before the program that it names. With the last family everything goes.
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
    # Several may need the same program.
    if is_ours "$path" && ! grep -q " $path\$" "$work/others"; then
      # bash goes on looking for a program where it has found it before.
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

withdraw() { # FAMILY [PATH…]: these files of it, or all, go at once, and do not come back
  withdrawn=$1
  shift
  if [ $# = 0 ]; then grep "^$withdrawn " "$work/files"; else printf '%s\n' "$@" | sed "s/^/$withdrawn /"; fi >"$work/going"
  grep -xF -f "$work/going" "$work/files" | sed '1!G;h;$!d' >"$work/reversed"
  for list in "$work/files" "$root$HERE/files"; do
    grep -vxF -f "$work/going" "$list" >"$work/list"
    cp "$work/list" "$list"
  done
  while read -r _ path; do
    # Several families may have one program.
    if ! grep -q " $path\$" "$work/files"; then
      rm -f "$root$path" "$root${path%/*}/.${path##*/}.imirror.old"
      forget_compiled "$root$path"
    fi
  done <"$work/reversed"
}


# === File changes. All changes are staged in $work before any is applied. Change number N consists of these files:
#   N.path     the target path
#   N.new      the new content, or a symbolic link. The target is deleted if neither N.new nor N.source exists.
#   N.source   the path of the new content, if it is too large to be copied into $work
#   N.pending  is not empty until `commit` has dealt with the change
#   N.saved    exists once the target's previous state has been saved next to it, under the name in $old

OURS='Written by imirror'

# Lists the temporary files and the new directories while a run changes files, so that the next run can delete them if
# this run is killed. The file is not in $HERE, because that is one of the directories.
LEFTOVERS=/etc/.imirror-setup.leftovers

# Creates the script's private temporary directory. Sets $work to its path, and $changes, the number of staged changes,
# to 0. Sets $TMPDIR to its parent, for the package managers.
make_work_directory() {
  changes=0
  for work in "${TMPDIR:-/tmp}" /tmp /var/tmp /run; do
    # The path is written into the settings of package managers, and apt has no way to escape a quote.
    case $work in [!/]* | *[!A-Za-z0-9/._+-]*) continue ;; esac
    [ -z "$(user_controlled '' "$work")" ] || continue
    work=$work/imirror-setup.$$
    (umask 077 && mkdir "$work") 2>/dev/null || continue
    for list in messages notes warnings added changed cached files known directories others failed bound obsolete; do
      true >"$work/$list" || fail_no_space
    done
    export TMPDIR="${work%/*}"
    return
  done
  work=''
  fail 'cannot create a temporary directory; set TMPDIR to a writable directory without symbols in its path'
}

# Exits with the error that the temporary directory is full.
fail_no_space() {
  fail "nothing was changed: cannot write to $work; set TMPDIR to a directory with free space"
}

# Stages the output of COMMAND as the file PATH of the current package manager or tool. If the imirror-client package
# contains an identical file, stages a symbolic link to that file instead.
# Reads $family and $package. Sets $obstacle instead if PATH cannot be written.
stage_file() { # PATH MODE COMMAND…
  written=$1 mode=$2
  shift 2
  { remove "$work/written" && "$@" >"$work/written"; } || fail_no_space
  [ "$mode" = 644 ] || chmod "$mode" "$work/written" || fail_no_space
  [ -z "$package" ] || for packaged in "$package/scripts/${2:-}" "$package/scripts/${2:-}.bash"; do
    if [ -f "$root$packaged" ] && [ "$(sha256 "$work/written")" = "$(sha256 "$root$packaged")" ]; then
      stage_link "$written" "$packaged"
      return
    fi
  done
  stage_written "$written"
}

# Stages a symbolic link for the current package manager or tool. TARGET must contain `imirror`, because that is how
# `is_ours` later recognises the link.
# Reads $family. Sets $obstacle instead if PATH cannot be written.
stage_link() { # PATH TARGET
  { remove "$work/written" && ln -s "$2" "$work/written"; } || fail_no_space
  stage_written "$1"
}

# Stages $work/written as PATH.
# Reads $family. Sets $obstacle instead if PATH cannot be written.
stage_written() { # PATH
  if exists "$root$1" && ! is_ours "$1"; then
    obstacle="cannot write $1 because somebody else's file already exists there"
  elif is_read_only "$1" && differ "$root$1" "$work/written"; then
    obstacle="cannot write $1 because its directory is read-only; $(read_only_remedy)"
  elif ! failed_last_time "$1"; then
    list_file "$1"
    stage_change "$root$1" "$work/written"
  fi
}

# Succeeds if root cannot write the hook PATH. /usr/local is exempt: no part of the setup works without that directory,
# so `commit` fails instead.
is_read_only() { # PATH
  case $1 in /usr/local/*) return 1 ;; esac
  find_existing_directory "$root${1%/*}"
  [ -w "$root/etc" ] && [ ! -w "$directory/" ]
}

# Sets $directory to PATH or to its nearest ancestor that exists. That is empty for the root directory.
find_existing_directory() { # PATH
  directory=$1
  while [ -n "$directory" ] && [ ! -d "$directory" ]; do directory=${directory%/*}; done
}

# Prints how to set up a system whose /usr is read-only.
read_only_remedy() {
  if command -v transactional-update >/dev/null; then
    print_line "run this in \`transactional-update shell\`"
  else
    print_line 'on an image-based system, run the setup when the image is built'
  fi
}

# Succeeds if PATH exists, even as a dangling symbolic link.
exists() { # PATH
  [ -e "$1" ] || [ -h "$1" ]
}

# Deletes files like `rm -f`, but starts no process for those that do not exist.
remove() { # PATH…
  for removed_path; do ! exists "$removed_path" || rm -f "$removed_path" || return; done
}

# Succeeds if imirror's setup created PATH. A file whose marker includes a checksum must also match that checksum,
# because an edited file belongs to the administrator. Pass PATH without the $root prefix.
is_ours() { # PATH
  case $1 in
    # Where /usr/sbin is a link to /usr/bin, a regular file with this name is the package's script.
    "$COMMAND_LINK") [ -h "$root$1" ] || return ;;
    "$HERE"/settings/*) ;;
    "$HERE"/* | "$BINARY_FILE" | /etc/ostree/imirror/* | /var/lib/flatpak/imirror/*) return 0 ;;
  esac
  if [ -h "$root$1" ]; then
    # A link to a wrapper is one more name of that wrapper.
    case $(readlink "$root$1") in *imirror*) return 0 ;; *) case $1 in *bin/*) ;; *) return 1 ;; esac ;; esac
  fi
  [ -f "$root$1" ] || return
  first_line=''
  IFS= read -r first_line <"$root$1"
  case $first_line in
    "# $OURS"*' sha256='*) [ "${first_line#* sha256=}  -" = "$(sed 1d "$root$1" | sha256sum)" ] ;;
    *"$OURS"*) ;;
    # Only a program can have its marker on a later line.
    '#!'*) grep -q "$OURS" "$root$1" ;;
    *) return 1 ;;
  esac
}

# Stages the replacement of PATH by FILE, or the deletion of PATH if FILE is omitted. FILE is moved into $work. A later
# change to the same path replaces an earlier change.
# Sets $changes, and $number to the number of this change.
stage_change() { # PATH [FILE]
  number=0 same_path=''
  while next_change; do [ "$path" != "$1" ] || same_path=$number; done
  if [ -z "$same_path" ]; then
    changes=$((changes + 1)) same_path=$changes
    printf '%s\n' "$1" >"$work/$changes.path" || fail_no_space
  fi
  number=$same_path
  remove "$work/$number.new" "$work/$number.source"
  print_line yes >"$work/$number.pending" || fail_no_space
  [ $# = 1 ] || mv "$2" "$work/$number.new" || fail_no_space
}

# Advances to the next staged change.
# Reads $changes. Sets $number, $path, $content to the file with the new content, and the temporary names $new and $old
# in the target's directory.
next_change() {
  [ "$number" -lt "$changes" ] || return 1
  number=$((number + 1))
  IFS= read -r path <"$work/$number.path"
  content=$work/$number.new
  [ ! -e "$work/$number.source" ] || IFS= read -r content <"$work/$number.source"
  new=${path%/*}/.${path##*/}.imirror.new
  old=${path%/*}/.${path##*/}.imirror.old
}

# Succeeds if two paths differ in existence, type, executable flag or content.
differ() { # PATH PATH
  if exists "$1" && exists "$2"; then
    [ "$(fingerprint "$1")" != "$(fingerprint "$2")" ]
  else
    exists "$1" || exists "$2"
  fi
}

# Prints a file's link target, or its executable flag and checksum. `differ` compares this text, because minimal systems
# have neither cmp nor diff.
fingerprint() { # PATH
  if [ -h "$1" ]; then
    print_line "link to $(readlink "$1")"
  else
    # `test -x` fails for every file on a file system that is mounted noexec.
    case $(ls -ldn "$1") in ???[xs]*) print_line program ;; esac
    if command -v sha256sum >/dev/null; then sha256sum; else cat; fi <"$1"
    print_line .
  fi
} 2>/dev/null

# Applies the staged file changes. Every step that can fail for lack of disk space or permissions runs before the first
# file is replaced. If the script exits before it calls `accept`, all applied changes are rolled back. The new content
# is flushed to the disk before it replaces a file, so that a power cut leaves either the old file or the new one.
# Sets $is_committed, and the variables of `next_change`.
commit() {
  is_committed=yes number=0
  set --
  while next_change; do
    [ -s "$work/$number.pending" ] || continue
    if differ "$path" "$content"; then
      copy_into_place 2>"$work/error" || fail_to_change
      [ ! -f "$new" ] || [ -h "$new" ] || set -- "$@" "$new"
    else
      true >"$work/$number.pending"
      # Delete the temporary files that a killed run has left.
      [ -e "$work/$number.saved" ] || remove "$new" "$old" 2>/dev/null
    fi
  done
  flush "$@"
  number=0
  set --
  while next_change; do
    [ -s "$work/$number.pending" ] || continue
    replace_target 2>"$work/error" || fail_to_change
    set -- "$@" "${path%/*}"
  done
  flush "$@"
}

# Writes the given files and directories to the disk, or all data if `sync` does not support them.
flush() { # PATH…
  [ $# = 0 ] || sync "$@" || sync
} 2>/dev/null

# Backs up the file that the current change replaces, and copies the new content to a temporary name in the same
# directory.
# Reads the variables of `next_change`.
copy_into_place() {
  # A full disk must not prevent an undo, so errors are ignored.
  {
    [ -s "$root$LEFTOVERS" ] || cat "$work/directories" >"$root$LEFTOVERS"
    printf '%s\n' "${new#"$root"}" "${old#"$root"}" >>"$root$LEFTOVERS"
  } 2>/dev/null
  { [ -d "${path%/*}" ] || mkdir -p "${path%/*}"; } && remove "$new" || return
  if [ ! -e "$work/$number.saved" ]; then
    remove "$old" || return
    ! exists "$path" || ln "$path" "$old" 2>/dev/null || cp -pP "$path" "$old" || return
    true >"$work/$number.saved" || return
  fi
  if [ "$content" = "$download" ] && [ "$path" = "$root$BINARY_FILE" ]; then
    ln "$content" "$new" 2>/dev/null || cp -p "$content" "$new"
  elif exists "$content"; then
    cp -pP "$content" "$new"
  fi
}

# Atomically replaces or deletes the target file of the current change.
# Reads the variables of `next_change`.
replace_target() {
  if exists "$new"; then mv -f "$new" "$path"; else rm -f "$path"; fi && true >"$work/$number.pending"
}

# Exits with an error that names the file that could not be changed, the cause and, if known, a remedy.
# Reads $path.
fail_to_change() {
  IFS= read -r why <"$work/error" || why='permission denied'
  case $why in
    *Read-only*) why="$why; $(read_only_remedy)" ;;
    *) [ -w "${path%/*}" ] || why="$why; run this as root" ;;
  esac
  fail "nothing was changed: cannot change $path: $why"
}

# Makes the applied file changes permanent and deletes the backups. No rollback is possible after this point.
# Clears $is_committed and $changes. Sets $is_accepted and $is_changed.
accept() {
  ignore_signals
  is_committed='' is_accepted=yes number=0 has_units=''
  while next_change; do
    [ -e "$work/$number.saved" ] || continue
    ! differ "$old" "$path" || record_difference "$old" "$path"
    rm -f "$old" "$work/$number.saved"
    [ -e "$path" ] || remove_bytecode "$path"
    case $path in /etc/systemd/*) has_units=yes ;; esac
  done
  [ -z "$has_units" ] || reload_units
  [ -z "$is_changed" ] || restart_packagekit
  changes=0
  remove_leftovers
} 2>/dev/null

# Records the changed file for the final summary. A new systemd unit or drop-in is also recorded as an addition.
# Reads $path. Sets $is_changed.
record_difference() { # BEFORE AFTER
  # Ignore the list of installed files. If nothing but that list has changed, only the saved reason for a failed test is
  # different, and the setup is the same.
  [ "$path" != "$root$HERE/files" ] || return 0
  is_changed=yes
  print_line "${path#"$root"}" >>"$work/changed"
  ! exists "$1" && exists "$2" || return 0
  unit_name=${path#"$root$UNITS/"}
  case $unit_name in
    /* | *.wants/*) ;;
    *.d/*) record_addition "drop-in for ${unit_name%.d/*}" ;;
    *) record_addition "systemd unit $unit_name" ;;
  esac
}

# Removes the bytecode cache of a deleted Python file, which would otherwise be left behind.
remove_bytecode() { # PATH
  case $1 in *.py) ;; *) return 0 ;; esac
  module=${1##*/}
  for_each_file "${1%/*}/__pycache__" "${module%.py}.*.pyc" rm -f
  rmdir "${1%/*}/__pycache__"
} 2>/dev/null

# Rolls back after an error or a signal. Changes are reverted in reverse order, so that a setting is removed before the
# program that it refers to.
# Reads $changes and $is_state_new. Clears $is_changed.
roll_back() {
  remaining=$changes has_units=''
  while [ "$remaining" -gt 0 ]; do
    remaining=$((remaining - 1)) number=$remaining
    next_change
    if [ -e "$work/$number.saved" ]; then
      if exists "$old"; then mv -f "$old" "$path"; else rm -f "$path" && remove_bytecode "$path"; fi
      case $path in /etc/systemd/*) has_units=yes ;; esac
    fi
    remove "$new" "$old"
  done
  [ -z "$has_units" ] || reload_units
  restart_packagekit
  [ -z "$is_state_new" ] || remove_state
  remove_leftovers
  [ -z "$is_accepted" ] || return 0
  is_changed=''
  for list in changed added cached; do true >"$work/$list"; done
} 2>/dev/null

# Removes the temporary files of this run or of a killed run, and the directories that the setup created if they are
# empty.
remove_leftovers() {
  for directory in "${BINARY_FILE%/*}" "${BINARY_FILE%/*/*}" /usr/local /usr '' "$HERE" "${HERE%/*}"; do
    remove "$root$directory/.imirror.download"
  done
  [ -e "$root$LEFTOVERS" ] || [ -s "$work/directories" ] || return 0
  cat "$root$LEFTOVERS" "$work/directories" | sort -ru | while IFS= read -r leftover; do
    case $leftover in *.imirror.new | *.imirror.old) remove "$root$leftover" ;; *) rmdir "$root$leftover" ;; esac
  done
  remove "$root$LEFTOVERS"
} 2>/dev/null

# Records the staged changes instead of applying them. --dry-run prints them as a diff, except for symbolic links, this
# script, its manual page and the imirror binary.
# Sets $is_changed.
show_changes() {
  number=0
  while next_change; do
    differ "$path" "$content" || continue
    record_difference "$path" "$content"
    case $action:$path in check:* | *:"$root$SELF" | *:"$root$BINARY_FILE" | *:"$root$MANUAL_PAGE") continue ;; esac
    case $path in "$root$JOB_HOOKS"/binary/*) continue ;; esac
    if [ -h "$content" ]; then
      print_line "+++ $path: link to $(readlink "$content")"
      continue
    fi
    [ "$path" != "$root$BINARY" ] || continue
    [ -f "$path" ] && before=$path || before=/dev/null
    [ -e "$content" ] || content=/dev/null
    if command -v diff >/dev/null; then
      diff -u "$before" "$content" | sed -e "1s,.*,--- $before," -e "2s,.*,+++ $path,"
    else
      printf -- '--- %s\n+++ %s\n' "$before" "$path"
      sed 's/^/-/' "$before"
      sed 's/^/+/' "$content"
    fi
  done
}

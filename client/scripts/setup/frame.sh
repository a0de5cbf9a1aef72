#!/bin/sh
# Configures this machine's package managers to try an IntelligentMirror node first, and to fall back to upstream if no
# node responds. The script calls sudo unless it runs as root. It adds hooks for the package managers and the imirror
# binary, and may install the package libdnf5-plugin-actions. For Flatpak and OSTree, and for other tools on request, it
# edits their settings and adds a local proxy service. Nothing runs until the last line has been read, so a truncated
# download changes nothing.
#
# A POSIX shell has no local variables, so the comment of each function lists the variables that it shares with others.
# The following variables are left out of those comments, because they never change once the options have been read:
#   $root      the directory of the system to set up, which is empty for the running system
#   $work      a private temporary directory
#   $action    setup, check or status
#   $undo      set for --undo
#   $dry_run   set if nothing may be changed: for --dry-run, --check and --status
#   $families  the families that --family selects, directly or by a group. A family is one package manager or tool.
#   $requested the names of families and groups as they were given with --family

# Exit codes. docs/reference/setup-script.md explains them.
EXIT_FAILED=1 EXIT_USAGE=2 EXIT_NO_NODE=3 EXIT_NOT_REVERTED=4 EXIT_WOULD_CHANGE=5 EXIT_BYPASS=6

# The supported families (package managers and tools). Each later section of the script appends the names of its
# families, and defines a variable and these functions for each package manager:
#   FAMILY_place   the variable: a path that exists if the family is installed
#   FAMILY_files   stages the family's files
#   FAMILY_check   tests the installed files; calls `record_cached` or `report_uncached_repository` for each
#                  repository, or fails and sets $why
#   FAMILY_proxy   optional: prints the HTTP proxy that the family's own settings name
FAMILIES=''

# Sets the initial value of every shared variable, because the environment may contain any of these names.
main() {
  LC_ALL=C
  export LC_ALL
  unset CDPATH
  # Disable globbing, because URLs contain characters such as `?` and `*`.
  set -f
  umask 022
  newline='
'
  work='' is_locked='' is_committed='' is_changed='' failure='' edited='' alive='' nodes='' binary='' is_following=''
  no_binary='' is_any_installed='' is_any_working='' is_accepted=''
  dry_run='' json='' download='' is_state_new='' chosen='' left_out='' test_node='' trusted_key=''
  find_source_port
  use_package "$@"
  trap clean_up EXIT
  trap interrupted HUP INT PIPE TERM
  read_options "$@"
  # A closed pipe, as in `--status | head`, interrupts nothing that needs a message.
  [ -z "$dry_run" ] || trap 'exit 141' PIPE
  ! needs_sudo || run_with_sudo "$@"
  check_preconditions
  [ -n "$dry_run" ] || lock
  make_work_directory
  [ -n "$dry_run" ] || remove_leftovers
  [ -n "$undo" ] || [ "$action" = status ] || choose_nodes
  settle_journal
  read_file_list "$root$HERE/files"
  if [ -n "$undo" ]; then
    remove_setup
  elif [ "$action" = status ]; then
    show_status
  else
    set_up
  fi
}

# Succeeds if a user has started the downloaded or installed script to change or test the running system, and sudo is
# installed.
needs_sudo() {
  [ -z "$dry_run" ] || [ "$action" = status ] || return
  [ -n "${IMIRROR_BINARIES+set}" ] || [ "${0##*/}" = "${SELF##*/}" ] || return
  [ -z "$root${_imirror_under_sudo:-}" ] && [ "$(id -u)" != 0 ] && command -v sudo >/dev/null
}

# Runs this script again as root, and exits with its status. A script that was read from a pipe has to be downloaded
# again, and this function returns if that fails.
# Reads $json, $site_nodes and $fixed_nodes.
run_with_sudo() { # ARGUMENT…
  script=''
  if is_run_from_file; then
    set -- "$0" "$@"
  else
    # Only /-/setup sets this variable.
    [ -n "${IMIRROR_SOURCE:-}" ] || return 0
    script=$(print_own_script "$IMIRROR_SOURCE $site_nodes $fixed_nodes") || return 0
    script="IMIRROR_SOURCE='$IMIRROR_SOURCE'$newline$script"
    set -- -s -- "$@"
  fi
  trap - EXIT HUP INT PIPE TERM
  [ -z "$json" ] || exec >&8
  # A sudo rule may permit only the installed script, and neither `env` nor `sh`.
  case $1 in /*/"${SELF##*/}")
    if [ -x "$1" ] && [ -z "${IMIRROR_NODE:-}${IMIRROR_SITE:-}${IMIRROR_SITE_KEY:-}" ]; then exec sudo -u root "$@"; fi
    ;;
  esac
  print_line "$script" | sudo env _imirror_under_sudo=yes IMIRROR_NODE="${IMIRROR_NODE:-}" IMIRROR_SITE="${IMIRROR_SITE:-}" \
    IMIRROR_SITE_KEY="${IMIRROR_SITE_KEY:-}" sh "$@"
  exit
}

# Fails early if the requested action cannot work on this machine.
check_preconditions() {
  if [ ! -w "$root/etc" ]; then
    [ -n "$dry_run" ] || fail "nothing was changed: $root/etc is not writable; run this as root"
    [ "$action" != status ] || [ "$(id -u)" = 0 ] ||
      fail '--status needs root to test the package managers; run this as root'
  fi
  check_own_directories
  old_file=$(print_files_of_old_setup | sed -n 1p)
  [ -z "$old_file" ] || fail "nothing was changed: $old_file belongs to a setup that is too old for this script. \
Remove that setup with \`/usr/local/sbin/imirror-setup --undo\`, or with the setup script of imirror 0.15.0 and --undo. \
Then run this command again"
  # Files written under an unmounted mount point would be hidden after the transaction.
  if [ -n "${TRANSACTIONAL_UPDATE:-}" ] && is_not_mounted /usr/local; then
    fail "nothing was changed: /usr/local is not mounted in this transaction; run \`mount /usr/local\` first"
  fi
}

# Prints the files that reveal a setup which this script can neither upgrade nor undo. A new setup would overwrite the
# installed script that can. Version 0.1.0 edited the package managers' own files and had a local proxy in Python, and a
# power cut could empty the list of installed files of some later versions.
print_files_of_old_setup() {
  for place in apt yum.repos.d dnf zypp sysconfig pacman.conf pacman.d apk; do
    grep -rl -e '^# imirror begin' -e '^#imirror# ' -e 'Written by `imirror client-config' "$root/etc/$place"
    for backups in "$place" "$place/*" "$place/*/*"; do for_each_file "$root/etc" "$backups.imirror.orig" print_line; done
  done
  grep -l '^APT_DETECT=' "$root$SELF"
  for_each_file "$root$HERE" nearest.py print_line
  [ -s "$root$HERE/files" ] || for_each_file "$root$HERE" files print_line
} 2>/dev/null

# Succeeds if PATH is listed in fstab but is not mounted.
is_not_mounted() { # PATH
  grep -q "^[^#].*[[:space:]]$1[[:space:]]" "$root/etc/fstab" 2>/dev/null && ! grep -q " $root$1 " /proc/self/mounts
}

# Exits with an error when a signal arrives. The exit trap then restores all changed files.
interrupted() {
  ignore_signals
  fail 'nothing was changed: the setup was interrupted'
}

# Ignores termination signals from now on. Called before short steps that would leave stray files behind if they were
# interrupted.
ignore_signals() {
  trap '' HUP INT PIPE TERM
}

# Runs on every exit. Rolls back the file changes unless `accept` has made them permanent, prints the --json result, and
# removes temporary files.
# Reads $is_committed, $is_locked, $json and $download.
clean_up() {
  exit_code=$?
  ignore_signals
  [ -z "$is_committed" ] || roll_back
  print_warnings
  [ -z "$json" ] || print_json "$exit_code" >&8
  [ -z "$download" ] || remove "$download"
  [ -z "$work" ] || rm -rf "$work"
  [ -z "$is_locked" ] || unlock
  exit "$exit_code"
}

# --- Setting up

# Performs the setup: stages all file changes, applies them, and tests each package manager. The tools come last.
# Reads $nodes, $alive, $known_families and $is_changed. Sets $family, $is_state_new and $is_any_working.
set_up() {
  provide_binary
  pin_site
  # The list of installed files is written first and removed last, so that an interrupted setup can be undone.
  stage_file_list
  stage_shared_files
  for name in ${families:-$FAMILIES}; do stage_family "$name"; done
  for name in $known_families; do
    if ! is_listed "$name" "${families:-$FAMILIES}" && needs_renewal "$name"; then stage_family "$name"; fi
  done
  remove_obsolete_files
  if [ -n "$dry_run" ]; then
    for family in $chosen; do report_family; done
  else
    [ -e "$root$STATE" ] || is_state_new=yes
    old_exclusions=$(cat "$root$HERE/exclusions" 2>/dev/null)
    # Obsolete files stay in the list until they have been deleted.
    stage_file_list "$work/obsolete"
    commit
    # A new directory can inherit write permissions from the access control list of its parent.
    check_own_directories
    label_binary
    drop_adopted_key
    [ "$(print_exclusions)" = "$old_exclusions" ] || stop_local_proxy
    for name in $chosen; do test_family "$name"; done
  fi
  stage_file_list
  [ -n "$dry_run" ] || commit
  [ -n "$is_any_working" ] && requirement='' || requirement=--require-tool
  process_tools report_family setup ${requirement:+"$requirement"}
  # If none of the requested families is installed, an existing setup is still updated.
  [ -n "$is_any_working" ] || { [ -z "$is_any_installed" ] && [ -n "$known_families" ]; } || fail_nothing_set_up
  if [ -n "$dry_run" ]; then
    show_changes
  else
    accept
    learn_nodes
    send_repository_report
    [ -n "$root" ] || suggest_rehash
  fi
  describe_binary
  describe_exclusions
  describe_bypassed_proxies
  describe_jobs queue_suggestion || suggest_builds
  print_results 'This machine is already set up with these settings.' "Setup complete. To undo it, run $SELF --undo"
  [ "$action" != check ] || [ -n "$alive" ] || fail "no node responds at $(join_with_commas "$nodes")" $EXIT_NO_NODE
  [ "$action" != check ] || [ -z "$is_changed" ] || exit $EXIT_WOULD_CHANGE
}

# Succeeds if a family that --family leaves out must be set up too, because its hooks would not match the binary. Those of
# `builds` contain a copy of the binary and the key, which any run can replace.
needs_renewal() { # FAMILY
  is_listed "$1" "$FAMILIES" || return
  [ "$1" = builds ] || { [ -n "${IMIRROR_SCRIPT:-}" ] && ! grep -qsx "IMIRROR_SCRIPT=$IMIRROR_SCRIPT" "$root$SELF"; }
}

# Stages the files that all package managers and tools share: this script and its manual page, the imirror binary, the
# site key, the node list, the --base URLs and the exclusions.
# Reads $nodes, $trusted_key and $package. Sets $family, and $bases if --base was not given.
stage_shared_files() {
  family=-
  stage_script_copy
  [ -n "$package" ] || stage_file "$MANUAL_PAGE" 644 manual_page
  stage_binary
  if [ -s "$work/site" ]; then
    stage_file "$HERE/site" 644 cat "$work/site"
  elif [ -n "$trusted_key" ]; then
    stage_file "$HERE/site-key" 644 print_line "# $OURS.${newline}key = $trusted_key"
  fi
  ! accepts_plain_http ||
    stage_file "$HERE/plain-http" 644 print_line "# $OURS. HTTPS repositories may use plain HTTP to a node."
  # shellcheck disable=SC2086
  stage_file "$HERE/nodes" 644 printf '%s\n' $nodes
  [ -n "$bases" ] || bases=$(cat "$root$HERE/bases" 2>/dev/null)
  # shellcheck disable=SC2086
  [ -z "$bases" ] || stage_file "$HERE/bases" 644 printf '%s\n' $bases
  [ -z "$(print_exclusions)" ] || stage_file "$HERE/exclusions" 644 print_exclusions
}

# Prints the excluded hosts and repositories, one per line: the installed list, and those given with --exclude. `none`
# drops all earlier entries.
# Reads $exclusions.
print_exclusions() (
  set -f
  list=''
  for excluded in $(cat "$root$HERE/exclusions" 2>/dev/null) $exclusions; do
    if [ "$excluded" = none ]; then list=''; else is_listed "$excluded" "$list" || list="$list $excluded"; fi
  done
  for excluded in $list; do print_line "$excluded"; done
)

# Lists the excluded hosts and repositories, if there are any.
describe_exclusions() {
  excluded=$(print_exclusions | tr '\n' ' ')
  [ -z "$excluded" ] || queue_result "Excluded from the cache: $(join_with_commas "${excluded% }")"
}

# Stages all files that one package manager needs.
# Sets $family, $obstacle and $is_any_installed. Appends the family to $chosen if it has files, and otherwise
# to $left_out.
stage_family() { # FAMILY
  ! is_listed "$1" "$TOOLS" || return 0
  [ "$1" != builds ] || are_builds_requested || return 0
  family=$1
  eval "place=\$${family}_place"
  if [ ! -e "$root$place" ]; then
    ! is_listed "$family" "$requested" || queue_not_cached "$family is not installed: $root$place does not exist" Skipped
    return 0
  fi
  is_any_installed=yes
  ! failed_last_time - || return 0
  changes_before=$changes obstacle=''
  cp "$work/files" "$work/before"
  "${family}_files"
  if [ -n "$obstacle" ]; then
    changes=$changes_before
    mv "$work/before" "$work/files"
    report_bypass hook "$family: $obstacle"
  elif grep -q "^$family " "$work/files"; then
    chosen="$chosen $family"
  else
    left_out="$left_out $family"
  fi
}

# Succeeds if this run or an earlier one has requested the family `builds`, even if its test has failed.
# Reads $known_families.
are_builds_requested() {
  is_listed builds "$requested $known_families" || grep -q '^!builds ' "$work/known_failed"
}

# Tests one package manager after its files have been installed, and removes those files again if the test fails.
# Sets $family, $node, $ready, $why and $is_any_working.
test_family() { # FAMILY
  connect_to_node
  family=$1 ready='' why=''
  if [ -n "$root" ] || "${family}_check"; then
    report_family
    [ -n "$root" ] || check_services
  else
    uninstall_and_report - "$family: ${why:-the imirror hook does not work on this machine}"
  fi
}

# Reports that the current package manager or tool is set up.
# Reads $family, $nodes and $ready. Sets $is_any_working.
report_family() {
  is_any_working=yes
  [ "$action" != check ] || return 0
  if [ -n "$dry_run" ]; then
    queue_result "$family: would try the cache at $(join_with_commas "$nodes") first (not tested because of --dry-run)"
  elif [ -n "$root" ]; then
    queue_result "$family: will try $(join_with_commas "$nodes") first (not tested under $root)"
  elif [ -n "$ready" ]; then
    queue_result "$family: cached by $(join_with_commas "$nodes") from now on: $ready"
  else
    queue_result "$family: will try $(join_with_commas "$nodes") first, but no repository was served from the cache \
during the test"
  fi
}

# Prints why each package manager or tool could not be set up, and exits with an error. The exit trap then rolls back
# the setup.
fail_nothing_set_up() {
  describe_binary
  cat "$work/messages" >&2
  fail "nothing was changed: cannot set up${requested:- any package manager on this machine}"
}

# --- Undoing

# Removes the setup of the package managers and tools named with --family, or of all. If the edits to a tool's settings
# cannot be reverted, imirror's files for that tool are kept, because the settings still refer to those files.
# Reads $known_families and $is_changed. Sets $family, $removed and $is_reverted.
remove_setup() {
  is_reverted=yes removed='' has_stale_units=''
  former_nodes=$(installed_nodes)
  for family in ${families:-$FAMILIES}; do
    { is_listed "$family" "$TOOLS" && is_listed "$family" "$known_families"; } || removed="$removed $family"
  done
  ! covers_tool "$known_families" || undo_tools
  remove_files
  if [ -n "$dry_run" ]; then
    show_changes
  else
    commit
    accept
    [ -z "$has_stale_units" ] || stop_removed_units 2>/dev/null
    ! is_listed dnf "$removed" || dnf_remove_results
    ! is_listed zypper "$removed" || zypper_remove_results
    [ -e "$root$HERE/files" ] || remove_state
    # Without a setup, this machine could never replace its last report.
    [ -n "$root" ] || [ -e "$HERE/files" ] || send_counts cached=0 "$former_nodes"
  fi
  if [ -z "$is_reverted" ]; then
    cat "$work/messages" "$work/notes"
    fail "the setup was not removed completely. Fix the problems above and run --undo again." $EXIT_NOT_REVERTED
  fi
  print_results 'imirror is not set up on this machine.' 'Setup removed.'
  [ "$action" != check ] || [ -z "$is_changed" ] || exit $EXIT_WOULD_CHANGE
}

# Deletes the state files that the package manager hooks and the imirror binary have written since the setup.
remove_state() {
  [ ! -e "$root$STATE" ] || rm -rf "$root$STATE"
  dnf_remove_results
  zypper_remove_results
  [ -z "$root" ] && [ -d "$RUN" ] || return 0
  if [ -d /run/systemd/system ]; then
    # A service such as PackageKit may still be reading the configuration copies in the subdirectories. They disappear
    # at the next boot.
    for_each_file "$RUN" '*' remove_plain_file
    rmdir "$RUN" 2>/dev/null || :
  else
    rm -rf "$RUN"
  fi
}

# Uses no variables.
remove_plain_file() { # PATH
  [ ! -f "$1" ] || remove "$1"
}

# --- The installed copy of this script, which provides --status and --undo even when no node is reachable

SELF=/usr/local/sbin/imirror-setup

# Only /usr/bin is in every PATH. On RHEL, sudo searches nothing under /usr/local, and Debian's users have no sbin.
COMMAND_LINK=/usr/bin/imirror-setup

# The last line of the assembled script. The braces make any truncated form of this line a syntax error.
LAST='{ main "$@"; }'

# Stages a copy of this script as $SELF, unless the imirror-client package provides it, and the link to it.
# Reads $package, $sources and $nodes.
stage_script_copy() {
  if [ -n "$package" ]; then
    stage_command_link
    return
  fi
  if is_run_from_file; then
    cp "$0" "$work/script"
  else
    # The script was read from a pipe, so it has to be downloaded again.
    print_own_script "$sources" >"$work/script"
  fi
  is_script "$work/script" || cp "$root$SELF" "$work/script" 2>/dev/null
  if is_script "$work/script"; then
    # Drop the site variables that the node inserted before the `#!` line, so that the installed copy of the script uses
    # the installed settings.
    # shellcheck disable=SC2016 # `$` is sed's address of the last line
    stage_file "$SELF" 755 sed -n '/^#!/,$p' "$work/script"
    stage_command_link
  else
    queue_note "This script could not be saved as $SELF. \
To undo the setup, run the setup command again as root, and end it with: sh -s -- --undo"
  fi
}

# Prints this script from the first node that has it. The download uses plain HTTP, so it must match the checksum that a node
# inserts as the second line.
print_own_script() ( # "NODE…"
  for source in $1; do
    text=$(get 30 "http://$source/-/setup.sh" | sed 2d) checksum=$(print_line "$text" | sha256sum)
    [ "${checksum%% *}" = "${IMIRROR_SCRIPT:-none}" ] || continue
    print_line "$text" | sed "1a IMIRROR_SCRIPT=$IMIRROR_SCRIPT"
    exit
  done
  exit 1
) 2>/dev/null

# Stages the link to $SELF, unless /usr is read-only.
stage_command_link() {
  [ -w "$root${COMMAND_LINK%/*}" ] || [ -h "$root$COMMAND_LINK" ] || return 0
  stage_link "$COMMAND_LINK" "..${SELF#/usr}"
}

# Succeeds if $0 is this script. In a pipe, $0 is the shell's name, and any user could have created a file with that
# name in the current directory.
is_run_from_file() {
  case $0 in */* | *.*) ;; *sh | busybox) return 1 ;; esac
  is_script "$0"
}

# Succeeds if FILE is a complete copy of this script.
is_script() { # FILE
  [ -f "$1" ] && [ "$(sed -n '$p' "$1")" = "$LAST" ]
}

# --- Helpers for the later sections

# Succeeds if WORD is in the list.
is_listed() { # WORD "WORD…"
  case " $2 " in *" $1 "*) ;; *) return 1 ;; esac
}

# Runs COMMAND once for each matching file, with the file as its last argument.
# Sets $file.
for_each_file() { # DIRECTORY PATTERN COMMAND…
  searched=$1 pattern=$2
  shift 2
  set +f
  # shellcheck disable=SC2086
  for file in "$searched"/$pattern; do
    set -f
    [ ! -e "$file" ] || "$@" "$file"
  done
  set -f
}

# Succeeds if FILE exists in one of the library directories under /usr, and contains TEXT if that is given.
has_library() { # FILE [TEXT]
  library=$1
  if [ $# = 1 ]; then set -- print_line; else set -- grep -lF "$2"; fi
  [ -n "$(for libraries in lib lib64 'lib/*'; do for_each_file "$root/usr" "$libraries/$library" "$@"; done)" ]
}

# Prints a self-contained shell program: the `#!` line, the comment that marks the file as imirror's, the shared shell
# functions and the program NAME.
# Reads $OURS, $SELF, $root.
shell_program() { # NAME
  interpreter_line
  print_line "# $OURS; $SELF --undo deletes it."
  program environment.sh
  program client.sh
  program "$1"
}

# Prints the `#!` line of a shell program. bash warns about an unknown LC_ALL before it runs the first command, so where
# /bin/sh is bash, the line uses `env -S`, if available, to save LC_ALL as IMIRROR_LC_ALL and set LC_ALL=C.
# Reads $root.
interpreter_line() {
  case $(readlink "$root/bin/sh") in
    *bash)
      # shellcheck disable=SC2016
      ! grep -qs split-string "$root/usr/bin/env" ||
        { print_line '#!/usr/bin/env -S IMIRROR_LC_ALL=${LC_ALL} LC_ALL=C /bin/sh -p' && return; }
      ;;
  esac
  print_line '#!/bin/sh'
}

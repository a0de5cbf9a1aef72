
# === Container tools, language package managers, Flatpak and OSTree. They download through a local proxy, which is part
# of the imirror binary. One call of the binary changes and tests their settings, and updates their lines in the list of
# installed files. client/src/tools/mod.rs generates $TOOLS and the lists of its groups.

# The default group changes only how the system updates itself. Other tools are set up only on request, because settings
# for the whole machine can override the choices of a user or a job.
DEFAULT_GROUP=$FAMILIES$DEFAULT_TOOLS
FAMILIES=$FAMILIES$TOOLS

# Succeeds if this run covers any tool in the list.
covers_tool() { # "FAMILY…"
  for name in ${families:-$TOOLS}; do ! { is_listed "$name" "$TOOLS" && is_listed "$name" "$1"; } || return 0; done
  return 1
}

# Succeeds if there is an imirror binary that is new enough for `run_tools`.
# Reads $binary.
can_run_tools() {
  [ -n "$binary" ] && case $("$binary" client setup --help 2>&1 </dev/null) in *--results*) ;; *) false ;; esac
}

# Runs `imirror client SUBCOMMAND` with the staged list of installed files. client/src/tools/results.rs describes the
# files that the binary writes to $work. Its success is the commit point of the whole run: if it has changed anything,
# the caller must call `accept`. After a failure, this function exits with a rollback.
# Reads $binary, $exclusions and $staged_list. Sets $is_changed.
run_tools() { # SUBCOMMAND [OPTION…]
  [ "$action" = setup ] || set -- "$@" --skip-failed
  # A signal can arrive just after the binary has committed, so only its files tell whether it has.
  why=''
  [ -n "$dry_run" ] || trap "why='the setup was interrupted'" HUP INT PIPE TERM
  # shellcheck disable=SC2086
  "$binary" client "$@" --results "$work" --installed "$staged_list" ${root:+--root "$root"} $requested \
    ${dry_run:+--dry-run "$work/preview"} --exclusions "$(print_exclusions)" </dev/null >&2 2>"$work/error" ||
    why=${why:-the imirror binary has failed: $(sed 's/^imirror: //' "$work/error")}
  [ -n "$dry_run" ] || ignore_signals
  if [ ! -e "$work/tools" ] || { [ -z "$dry_run" ] && [ -e "$root$HERE/journal" ]; }; then
    settle_journal
    [ -n "$why" ] || fail_nothing_set_up
    fail "nothing was changed: $why"
  elif [ -n "$dry_run" ]; then
    while IFS= read -r previewed; do stage_preview "$previewed"; done <"$work/previewed"
  else
    [ ! -s "$work/changed" ] || is_changed=yes
  fi
}

# Reverts the changes of an imirror binary that was interrupted. Without a binary they stay, and can still be undone,
# because the binary lists each file before it writes the file.
# Reads $binary.
settle_journal() {
  [ -z "$dry_run" ] && remove "$root$HERE/.journal.imirror.new" && [ -e "$root$HERE/journal" ] || return 0
  provide_binary
  if [ -z "$binary" ] || [ ! -e "$root$HERE/files" ]; then
    remove "$root$HERE/journal"
  elif ! "$binary" client restore ${root:+--root "$root"} </dev/null; then
    # A rollback could delete the binary, which the tools' settings still need.
    accept
    fail "cannot restore the tools' settings. Fix the problem above and run this command again."
  fi
}

# Stages a file change that the imirror binary would make, so that --dry-run shows the change.
stage_preview() { # PATH
  if exists "$work/preview$1"; then stage_change "$root$1" "$work/preview$1"; else stage_change "$root$1"; fi
}

# Sets up or tests the tools, and calls REPORTER for each that works. Without a binary, their setup is left unchanged.
# Reads $known_families. Sets $family, $ready and $is_any_installed. Appends to $chosen.
process_tools() { # REPORTER SUBCOMMAND [OPTION…]
  reporter=$1
  shift
  covers_tool "$TOOLS" || return 0
  if can_run_tools; then
    run_tools "$@"
    while read -r family ready; do chosen="$chosen $family" && "$reporter"; done <"$work/tools"
    return
  fi
  why="the local proxy needs the imirror binary${binary:+ of this version}" present=$requested
  for entry in $DEFAULT_TOOL_PATHS; do [ ! -e "$root${entry#*:}" ] || present="$present ${entry%%:*}"; done
  for family in $TOOLS; do
    if ! covers_tool "$family" || ! is_listed "$family" "$known_families $present"; then continue; fi
    is_any_installed=yes
    if is_listed "$family" "$known_families"; then
      queue_result "$family: the earlier setup was kept: $why"
      # A binary of an earlier version still runs the local proxy.
      [ -n "$binary" ] || record_verdict hook "Not cached: $family: $why"
    else
      report_bypass unsupported "$family: $why"
    fi
  done
}

# Stops the local proxy, which reads the exclusions only when it starts. systemd starts it again on demand.
stop_local_proxy() {
  [ -n "$root" ] || [ ! -e "$UNITS/imirror-proxy.service" ] || systemctl stop imirror-proxy.service
} </dev/null >/dev/null 2>&1

# Removes the setup of the tools. The binary runs after the deletions that a rollback can revert, and before the
# deletion of the files that all families share, of which it is one.
# Reads $known_families. Sets $family, $is_reverted and $has_stale_units. Appends to $removed.
undo_tools() {
  provide_binary
  if can_run_tools; then
    remove_files
    [ -n "$dry_run" ] || commit
    run_tools undo
    [ -n "$dry_run" ] || { staged_list=$root$HERE/files && accept; }
    read_file_list "$staged_list"
    ! covers_tool "$known_families" || is_reverted=''
    return
  fi
  has_stale_units=yes
  for family in $known_families; do
    covers_tool "$family" || continue
    if check_edited_files && { ! command -v "revert_$family" >/dev/null || "revert_$family"; }; then
      removed="$removed $family"
    else
      record_not_reverted "$edited: $why"
    fi
  done
}

# --- Undoing tool settings without the imirror binary. These functions remove a configuration key only in the form in
# which the binary wrote it. Each remove_* filter reads a configuration file on standard input and prints the result.

# Matches the local proxy's URL.
PROXY_PATTERN='http://127[.]0[.]0[.]1:3143'

# Fails if the administrator has edited one of the current tool's installed files, and that file still depends on the
# local proxy. The tool then stays set up, so that it does not trust a port that any user could take.
# Reads $family. Sets $edited and $why on failure.
check_edited_files() {
  while read -r owner installed; do
    if [ "$owner" != "$family" ] || [ ! -f "$root$installed" ] || is_ours "$installed"; then continue; fi
    case $installed in
      "$HERE"/settings/*) why='move your settings to another file, and delete this file' ;;
      *)
        grep -q "^[^#]*${PROXY_PATTERN#http://}" "$root$installed" || continue
        why='remove the entries for 127.0.0.1:3143 from this file, or delete the file'
        ;;
    esac
    edited=$installed why="this file has been edited and still depends on the local proxy; $why"
    return 1
  done <"$work/known"
}

revert_docker() {
  revert_file remove_docker_mirror /etc/docker/daemon.json && queue_note 'Restart Docker after the undo.'
}

revert_containerd() { revert_file remove_containerd_path /etc/containerd/config.toml; }
revert_flatpak() { revert_file remove_mirror_lists /var/lib/flatpak/repo/config; }

# A running snapd depends on the local proxy until it is restarted, which must not interrupt a change.
# Sets $edited and $why.
revert_snap() {
  [ -z "$root" ] && systemctl is-active --quiet snapd.service || return 0
  edited=snap why="snapd is in the middle of a change; see \`snap changes\`"
  ! snap changes | grep -Eq '^[0-9]+ +(Do|Doing|Undo|Undoing|Abort|Wait) '
} </dev/null 2>/dev/null

revert_ostree() {
  for_each_file "$root/etc/ostree/remotes.d" '*.conf' print_line >"$work/remotes"
  while IFS= read -r remote; do revert_file remove_mirror_lists "${remote#"$root"}" || return; done <"$work/remotes"
}

# Stages the output of FILTER as the new content of PATH. A file that becomes empty is deleted.
# Sets $edited and $file. Sets $why on failure.
revert_file() { # FILTER PATH
  edited=$2 why='the file is a link that points outside the target system, or a user other than root can change it'
  follow_link "$root$2" || return
  [ -s "$file" ] || return 0
  { cp -p "$file" "$work/edited" && "$1" <"$file" >"$work/edited"; } || fail_no_space
  why='this file still refers to the local proxy; remove 127.0.0.1:3143 from this file manually'
  ! grep -q "^[^#]*$PROXY_PATTERN" "$work/edited" || return
  if [ -s "$work/edited" ]; then stage_change "$file" "$work/edited"; else stage_change "$file"; fi
}

# Sets $file to the target of a symbolic link, so that an edit does not replace the link. Fails if the target is outside
# $root, because a link in an image can point to a file of the host. Also fails if a user can change the file.
follow_link() { # FILE
  file=$1
  [ -z "$(user_controlled "$root" "${1#"$root"}")" ] || return
  [ -h "$1" ] || return 0
  file=$(readlink -f "$1")
  real=$(cd -P "$root/" && pwd)
  case $file in "${real%/}"/*) ;; *) return 1 ;; esac
}

# Sets $text to the input, including its final newlines.
read_text() {
  text=$(cat && echo .)
  text=${text%.}
}

# Removes the local proxy from Docker's daemon.json. If the file has been reformatted so that `registry-mirrors` cannot
# be removed safely, that key is set to an empty list.
remove_docker_mirror() {
  read_text
  property='"registry-mirrors": \["'$PROXY_PATTERN'"\]'
  [ "$text" != "{$newline  \"registry-mirrors\": [\"http://127.0.0.1:3143\"]$newline}$newline" ] || return 0
  printf '%s' "$text" | sed -e "\\|^[[:space:]]*$property,[[:space:]]*\$|d" \
    -e "s|{ *$property,\\{0,1\\}|{|" -e "s|\\[\"$PROXY_PATTERN\"\\]|[]|"
}

# Removes imirror's `config_path` from containerd's config.toml. A TOML table header that imirror has added stays if
# other lines follow it, because those lines may belong to that table.
remove_containerd_path() {
  read_text
  key='  config_path = "/etc/containerd/certs.d"' marker=' # added by imirror'
  case ${text%"$newline"} in *"$marker") added=$marker ;; *) added=$key$marker ;; esac
  printf '%s' "$text" | sed -e "\\|$added\$|d" -e 's/^#imirror# //'
}

remove_mirror_lists() {
  sed -e '\|^contenturl=mirrorlist=file:///etc/ostree/imirror/|d' \
    -e '\|^contenturl=mirrorlist=file:///var/lib/flatpak/imirror/|d' -e 's/^\( *\)x-imirror-contenturl/\1contenturl/'
}

# Stops imirror's systemd units whose unit files have been deleted, and deletes the state and cache files of those
# units. Restarts snapd if its setup was removed. Reads $known_families and $removed.
stop_removed_units() {
  [ -n "$root" ] || ! is_listed snap "$known_families" || ! is_listed snap "$removed" || systemctl try-restart snapd
  for unit in settings.service refresh.path refresh.timer refresh.service proxy.socket proxy.service; do
    if [ -n "$root" ] || [ -e "$UNITS/imirror-$unit" ]; then continue; fi
    for verb in stop reset-failed; do systemctl $verb "imirror-$unit" </dev/null >/dev/null; done
  done
  [ -e "$root$UNITS/imirror-settings.service" ] || rm -f "$root/run/imirror-settings"
  [ -e "$root$UNITS/imirror-proxy.service" ] ||
    for parent in cache cache/private lib lib/private; do rm -rf "$root/var/$parent/imirror-proxy"; done
}

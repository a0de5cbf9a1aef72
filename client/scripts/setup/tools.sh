
# === Container tools, language package managers, Flatpak and OSTree. They download through a local proxy, which is part
# of the imirror binary. The binary also reads, changes and tests their settings: see client/src/tools/. The binary
# reports its results in lines of the form `TOOL KIND TEXT`, and client/src/tools/report.rs explains the kinds.

TOOLS=''

# The groups for --family. The default group changes only how the system updates itself. Other tools are set up only on
# request, because settings for the whole machine can override the choices of a user or a job.
DEFAULT_GROUP=$FAMILIES CONTAINER_GROUP=''

# Registers a tool that the imirror binary sets up, and defines the tool's FAMILY_* functions. On a machine without the
# binary, the script reports that a tool of the default group cannot be set up if PATH exists.
# Appends to $FAMILIES, $TOOLS and the tool's group.
add_tool() { # NAME [containers | default PATH]
  FAMILIES="$FAMILIES $1" TOOLS="$TOOLS $1"
  case ${2:-} in
    default) DEFAULT_GROUP="$DEFAULT_GROUP $1" ;;
    containers) CONTAINER_GROUP="$CONTAINER_GROUP $1" ;;
  esac
  eval "${1}_place() { place_tool ${3:-/nowhere}; }"
  for hook in files check status keys; do eval "${1}_$hook() { tool_$hook; }"; done
}

add_tool podman containers
add_tool containerd containers
add_tool docker containers
add_tool pip
add_tool uv
add_tool conda
add_tool pixi
add_tool go
add_tool huggingface
add_tool flatpak default /var/lib/flatpak/repo/config
add_tool ostree default /etc/ostree/remotes.d

# Runs `imirror client SUBCOMMAND` for all tools, and saves the output as $work/tools.REPORT. If that file already
# exists, reuses the saved result.
# Reads $binary and $exclusions. Sets $report. Sets $why on failure.
run_tools() { # REPORT SUBCOMMAND [OPTION…]
  report=$work/tools.$1
  shift
  if [ ! -e "$report" ]; then
    # shellcheck disable=SC2086
    "$binary" client "$@" --installed "$work/known" ${root:+--root "$root"} \
      ${exclusions:+--exclusions "$(print_exclusions)"} $families </dev/null >"$report" 2>"$report.error" ||
      true >"$report.failed"
  fi
  [ -e "$report.failed" ] || return 0
  why=$(sed -n '1s/^imirror: //p' "$report.error")
  why=${why:-the imirror binary has failed}
  return 1
}

# Prints the TEXT of each `TOOL KIND TEXT` line about the current tool in the imirror binary's last report.
# Reads $report and $family.
reported() { # KIND
  sed -n "s/^$family $1 //p" "$report"
}

# Calls FUNCTION with the TEXT of each `TOOL KIND TEXT` line about the current tool in the imirror binary's last report.
for_reported() { # KIND FUNCTION
  reported "$1" >"$work/reported"
  while IFS= read -r text; do "$2" "$text"; done <"$work/reported"
}

# Runs `imirror client setup --dry-run` to find out which tool settings would change. Fails if there is no imirror
# binary or if the command fails.
# Reads $binary. Sets $report. Sets $why on failure.
plan_tools() {
  why='the local proxy needs the imirror binary'
  [ -n "$binary" ] || return
  # Revert the half-made changes of an interrupted setup first, or the plan would take them for the administrator's. If
  # that fails, `tools_apply` tries again and reports the error.
  [ -n "$dry_run" ] || [ -e "$work/tools.plan" ] || [ ! -e "$root$HERE/journal" ] || restore_tools 2>/dev/null
  run_tools plan setup --dry-run "$work/preview"
}

# Implements FAMILY_place for a tool: $place becomes `/` if the tool is to be set up, and otherwise a missing path.
# Reads $family and $known_families. Sets $place and $absence.
place_tool() { # PATH
  place=$1
  if plan_tools; then
    place=/nowhere absence='it was not found in a place that only root can change'
    [ "$1" = /nowhere ] || absence='it has no remote repositories'
    [ -z "$(reported selected)" ] || place=/
  elif is_listed "$family" "$requested $known_families"; then
    place=/
  fi
}

# After a default setup, lists the other tools that are installed, and the command that adds them.
suggest_tools() {
  is_listed default "${requested:-default}" && plan_tools || return 0
  found=$(sed -n 's/ found yes$//p' "$report" | tr '\n' ' ')
  [ -z "$found" ] || note "Also found, and set up only on request: $(names "${found% }"). To add them, run:
  imirror-setup$(say " ${found% }" | sed 's/ / --family /g')
For pip, uv, conda, pixi, Go and Hugging Face, \`imirror-exec COMMAND\` uses the cache without changing any settings."
}

# Queues a note with the drawbacks of the current tool.
# Reads $family.
note_drawback() { # TEXT
  note "Drawbacks of caching $family: $1"
}

# Adds the files that the imirror binary is going to write to the list of installed files, so that an interrupted setup
# can be undone. Without a binary, the tool's existing setup is left unchanged, including the Python proxy service of an
# earlier release.
# Reads $family and $known_families.
tool_files() {
  if ! plan_tools; then
    keep_family
    if is_listed "$family" "$known_families"; then
      tell "$family: the earlier setup was kept: $why"
    else
      leave "$family: $why"
    fi
    return 0
  fi
  for_reported skipped leave
  for_reported refused leave_tool
  reported file >"$work/tool_files"
  if [ -n "$dry_run" ]; then
    for_reported failed leave_tool
    for_reported changed stage_preview
    for_reported drawback note_drawback
  else
    sed -n "s/^$family //p" "$work/known" >>"$work/tool_files"
  fi
  sort -u -o "$work/tool_files" "$work/tool_files"
  list_files <"$work/tool_files"
}

# Reports why the current tool is not cached.
# Reads $family.
leave_tool() { # REASON
  leave "$family: $1"
}

# Queues a note for the end of the output, unless the same note is already queued.
note_once() { # TEXT
  grep -qxF -e "$1" "$work/notes" || note "$1"
}

# Stages a file change that the imirror binary would make, so that --dry-run shows the change.
stage_preview() { # PATH
  if exists "$work/preview$1"; then
    { rm -f "$work/written" && cp -pP "$work/preview$1" "$work/written"; } || no_room
    change "$root$1" "$work/written"
  else
    change "$root$1"
  fi
}

# Runs the imirror binary to change the settings of all chosen tools, and updates the list of installed files from the
# binary's report.
# Reads $chosen, and removes from that list the tools that have nothing to test. Sets $family.
tools_apply() {
  is_any_chosen=''
  for family in $TOOLS; do ! is_listed "$family" "$chosen" || is_any_chosen=yes; done
  [ -n "$is_any_chosen" ] || return 0
  # Migrating the setup of an earlier release also changes tools that --family does not name.
  sed -n 's/^[^ ]* file //p' "$work/tools.plan" | while IFS= read -r planned; do record_directory "${planned%/*}"; done
  change_tools setup || fail "nothing was changed: $why"
  for family in $TOOLS; do
    reported file >"$work/tool_files"
    if [ "$(cat "$work/tool_files")" != "$(sed -n "s/^$family //p" "$work/others" "$work/files")" ]; then
      grep -v "^$family " "$work/others" >"$work/list"
      mv "$work/list" "$work/others"
      list_files <"$work/tool_files"
    fi
    for_reported changed record_change
    for_reported unit record_unit
    for_reported drawback note_drawback
    for_reported note note_once
    if [ -s "$work/tool_files" ]; then
      for_reported failed report_kept_settings
    elif [ -n "$root" ] || [ -z "$(reported failed)" ]; then
      for_reported failed leave_tool
      chosen=$(say "$chosen " | sed "s/ $family / /")
    fi
  done
}

# Runs `imirror client setup` or `imirror client undo`. The binary records its changes in a journal, so that a rollback
# of this script can revert those changes too.
# Sets $report. Sets $why on failure.
change_tools() { # SUBCOMMAND
  before_rollback restore_tools
  on_accept delete_tool_journal
  run_tools result "$1"
}

# Reverts the changes to tool settings that the imirror binary has recorded in its journal.
# Reads $binary.
restore_tools() {
  "$binary" client restore ${root:+--root "$root"} </dev/null
}

delete_tool_journal() {
  rm -f "$root$HERE/journal"
  [ ! -d "$root$HERE" ] || flush "$root$HERE"
}

# Stops the local proxy, which reads the exclusions only when it starts. systemd starts it again on demand.
stop_local_proxy() {
  [ -n "$root" ] || [ ! -e "$UNITS/imirror-proxy.service" ] || systemctl stop imirror-proxy.service
} </dev/null >/dev/null 2>&1

# Adds a new systemd unit to the final summary, unless the unit is already listed.
record_unit() { # NAME
  grep -qxF -e "systemd unit $1" "$work/added" || record_addition "systemd unit $1"
}

# Warns that the current tool's new settings failed and that its previous settings were restored.
# Reads $family.
report_kept_settings() { # REASON
  warn "$family: the earlier settings were restored: $1"
}

# Reports the result of the tool's test, which the imirror binary ran during `tools_apply`. Also succeeds after a failed
# test if the tool's previous settings were restored, so that their files are not removed.
# Sets $report and $why.
tool_check() {
  report=$work/tools.result
  read_tool_test || [ -n "$(reported file)" ]
}

# Tests the current tool for --status, without changing anything.
# Sets $report and $why.
tool_status() {
  run_tools status status && read_tool_test
}

# Reads the current tool's test result from the imirror binary's report. Fails if the test failed.
# Sets $why.
read_tool_test() {
  for_reported cached ready
  for_reported skipped leave
  why=$(reported failed)
  [ -z "$why" ]
}

# Reverts imirror's changes to the settings of the current tool.
# Reads $binary and $family. Sets $report. Sets $why on failure.
tool_keys() {
  if [ -z "$binary" ]; then
    on_accept stop_removed_units
    check_edited_files || return
    ! command -v "revert_$family" >/dev/null || "revert_$family"
    return
  fi
  if [ -n "$dry_run" ]; then
    run_tools plan undo --dry-run "$work/preview" && for_reported changed stage_preview
  else
    change_tools undo && for_reported changed record_change && for_reported note note_once
  fi || return
  why=$(reported failed)
  [ -z "$why" ]
}

# --- Undoing tool settings without the imirror binary. These functions remove a configuration key only in the form in
# which the binary or an earlier release wrote it. Each remove_* filter reads a configuration file on standard input and
# prints the result.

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

revert_docker() { revert_file remove_docker_mirror /etc/docker/daemon.json; }
revert_containerd() { revert_file remove_containerd_path /etc/containerd/config.toml; }
revert_pip() { is_ours /etc/pip.conf || revert_file remove_pip_index /etc/pip.conf; }
revert_flatpak() { revert_file remove_mirror_lists /var/lib/flatpak/repo/config; }

revert_ostree() {
  each "$root/etc/ostree/remotes.d" '*.conf' say >"$work/remotes"
  while IFS= read -r remote; do revert_file remove_mirror_lists "${remote#"$root"}" || return; done <"$work/remotes"
}

# Stages the output of FILTER as the new content of PATH. A file that becomes empty is deleted.
# Sets $edited and $file. Sets $why on failure.
revert_file() { # FILTER PATH
  edited=$2 why='the file is a link that points outside the target system, or a user other than root can change it'
  follow_link "$root$2" || return
  [ -s "$file" ] || return 0
  { cp -p "$file" "$work/edited" && "$1" <"$file" >"$work/edited"; } || no_room
  why='this file still refers to the local proxy; remove 127.0.0.1:3143 from this file manually'
  ! grep -q "^[^#]*$PROXY_PATTERN" "$work/edited" || return
  if [ -s "$work/edited" ]; then change "$file" "$work/edited"; else change "$file"; fi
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
  printf '%s' "$text" | sed -e "\\|^[[:space:]]*$property,[[:space:]]*\$|d" -e "s|{$property, |{|" \
    -e "s|{ *$property,\\{0,1\\}|{|" -e "s|\\[\"$PROXY_PATTERN\"\\]|[]|"
}

# Removes imirror's `config_path` from containerd's config.toml. A TOML table header that imirror has added stays if
# other lines follow it, because those lines may belong to that table.
remove_containerd_path() {
  read_text
  key='  config_path = "/etc/containerd/certs.d"' marker=' # added by imirror'
  if [ -e "$root$HERE/nearest.py" ]; then
    for plugin in grpc.v1.cri cri.v1.images; do
      text=${text%"${newline}[plugins.\"io.containerd.$plugin\".registry]$newline$key$newline"}
    done
  fi
  case ${text%"$newline"} in *"$marker") added=$marker ;; *) added=$key$marker ;; esac
  printf '%s' "$text" | sed -e "\\|$added\$|d" -e "\\|^$key\$|{\$!N;s/.*\\n#imirror# //;}" -e 's/^#imirror# //'
}

remove_pip_index() {
  sed "\\|^index-url *= *$PROXY_PATTERN/|d" | sed '1{${/^\[global\]$/d;};}'
}

remove_mirror_lists() {
  sed -e '\|^contenturl=mirrorlist=file:///etc/ostree/imirror/|d' \
    -e '\|^contenturl=mirrorlist=file:///var/lib/flatpak/imirror/|d' -e 's/^\( *\)x-imirror-contenturl/\1contenturl/'
}

# Stops imirror's systemd units whose unit files have been deleted, and deletes the state and cache files of those
# units.
stop_removed_units() {
  for unit in nearest.service settings.service refresh.path refresh.timer refresh.service proxy.socket proxy.service; do
    if [ -n "$root" ] || [ -e "$UNITS/imirror-$unit" ]; then continue; fi
    for verb in stop reset-failed; do systemctl $verb "imirror-$unit" </dev/null >/dev/null; done
  done
  delete_tool_journal
  [ -e "$root$UNITS/imirror-settings.service" ] || rm -f "$root/run/imirror-settings"
  [ -e "$root$UNITS/imirror-proxy.service" ] ||
    for parent in cache cache/private lib lib/private; do rm -rf "$root/var/$parent/imirror-proxy"; done
}

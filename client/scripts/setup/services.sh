
# === Services such as PackageKit read a package manager's settings without running the wrapper. Each such service gets
# a systemd drop-in that points it to a node.

UNITS=/etc/systemd/system

# Stages a systemd unit or drop-in as a file of the current package manager.
# Reads $family.
stage_unit() { # NAME TEXT
  stage_file "$UNITS/$1" 644 print_line "# $OURS; $SELF --undo deletes it.
$2"
}

# Succeeds if a systemd service is installed.
has_service() { # NAME
  [ -e "$root/usr/lib/systemd/system/$1.service" ] || [ -e "$root/lib/systemd/system/$1.service" ] ||
    [ -e "$root$UNITS/$1.service" ]
}

# Makes one service see a modified copy of the configuration file FILE, in which a node is the first server. The copy is
# bind-mounted over FILE. A separate unit writes the copy before the service starts, because a bind mount applies to
# every command of a unit: a command in the service's own unit could not read the original.
# If COMMAND fails, no copy exists and the service sees the original. No copy is made of a missing file either, because
# systemd would create an empty file as the mount point. COMMAND times out after 12 seconds, because D-Bus waits only 25
# seconds for a service.
# COMMAND receives the path of the copy, and runs again whenever a WATCHED path changes.
# Fails if the service is not installed. Reads $family.
stage_service_copy() { # SERVICE NAME FILE COMMAND [LINE [WATCHED…]]
  service=$1 copier=imirror-$2 shown=$3 command=$4 line=${5:-} copy=$RUN/$2/${3##*/}
  shift $(($# > 4 ? 5 : 4))
  has_service "$service" || return
  # zypper's copies contain no address, and its resolver starts a relay for the service.
  relay_unit='' relay_lines=''
  [ "$family" = zypper ] || service_relay
  stage_unit "$service.service.d/imirror.conf" "[Unit]
Wants=$copier.service${1:+ $copier.path}${relay_unit:+ $relay_unit}
After=$copier.service${1:+ $copier.path}

[Service]
BindPaths=-$copy:$shown${line:+$newline$line}"
  print_line "$family $service $shown" >>"$work/bound"
  stage_unit "$copier.service" "[Unit]
Description=Copy of $shown that uses an IntelligentMirror node
StartLimitIntervalSec=0${relay_unit:+${newline}Wants=$relay_unit${newline}After=$relay_unit}

[Service]
Type=oneshot$relay_lines
ExecStart=-/bin/sh -c 'test -e $shown && timeout 12 $command$copy || rm -f $copy'"
  [ $# = 0 ] || stage_unit "$copier.path" "[Unit]
Description=Watch for changes that affect the copy of $shown
StopWhenUnneeded=yes

[Path]
$(printf 'PathChanged=%s\n' "$@")"
}

# Stages the relay for the services of the current package manager. A copy contains the relay's address, and outlives the
# command that writes it, so this relay runs for as long as one of those services does.
# Reads $family. Sets $relay_unit, and $relay_lines, which pass the address to the commands of another unit.
service_relay() {
  relay_unit=imirror-relay-$family.service relay_file=/run/imirror-relay-$family/address
  relay_lines="${newline}Environment=_imirror_relay=none${newline}EnvironmentFile=-$relay_file"
  grep -qF " $UNITS/$relay_unit" "$work/files" || stage_unit "$relay_unit" "[Unit]
Description=Relay from the services of $family to an IntelligentMirror node
ConditionPathExists=$HERE/site
StopWhenUnneeded=yes
StartLimitIntervalSec=0

[Service]
Type=forking
GuessMainPID=no
TimeoutStartSec=8
RuntimeDirectory=imirror-relay-$family
ExecStart=-/bin/sh -c '$BINARY_FILE client relay | sed -n \"s/^127[^ ]*/_imirror_relay=&/; s/ .*//p\" >$relay_file'"
}

# Removes imirror's service drop-ins if systemd cannot create bind mounts, as in many containers. The services would
# otherwise fail to start.
# Reads $family.
check_services() {
  [ -d /run/systemd/system ] || return 0
  while read -r owner service shown; do
    if [ "$owner" != "$family" ] || ! grep -qF " $UNITS/$service.service.d/" "$work/files"; then continue; fi
    ! can_bind "$shown" || continue
    uninstall_and_report "$UNITS/$service.service.d/imirror.conf" \
      "$service: systemd cannot bind-mount a copy of $shown on this machine, so the service bypasses the cache"
  done <"$work/bound"
}

# Succeeds if systemd can bind-mount another file over FILE for a service.
can_bind() { # FILE
  [ -e "$1" ] && mkdir -p "$RUN" && true >"$RUN/trial" &&
    timeout 20 systemd-run --quiet --collect -p Type=oneshot -p "BindPaths=$RUN/trial:$1" /bin/sh -c "[ ! -s $1 ]"
} </dev/null >/dev/null 2>&1

# Makes systemd read the changed units.
reload_units() {
  [ -z "$root" ] && [ -d /run/systemd/system ] || return 0
  # A systemd path unit stays active after its unit file has been deleted, so stop it explicitly.
  systemctl list-units --plain --no-legend 'imirror-*.path' | while read -r watcher _; do
    [ -e "$UNITS/$watcher" ] || systemctl stop "$watcher" </dev/null
  done
  systemctl daemon-reload
} </dev/null >/dev/null 2>&1

# Tells PackageKit to exit when it is idle, because it reads a package manager's settings only at startup. This
# cancels its queued and background tasks. The next D-Bus request starts PackageKit again.
restart_packagekit() {
  [ -z "$root" ] && [ -d /run/systemd/system ] || return 0
  timeout 5 busctl call --auto-start=no org.freedesktop.PackageKit /org/freedesktop/PackageKit \
    org.freedesktop.PackageKit SuggestDaemonQuit
} </dev/null >/dev/null 2>&1


# === Services that read a package manager's settings without our program, such as PackageKit. Each gets a drop-in of ours.

UNITS=/etc/systemd/system

for_service() { # SERVICE TEXT: its drop-in. Fails where there is no such service
  for folder in /usr/lib/systemd/system /lib/systemd/system $UNITS; do
    if [ -e "$root$folder/$1.service" ]; then
      unit "$1.service.d/imirror.conf" "$2"
      return 0
    fi
  done
  return 1
}

unit() { # NAME TEXT
  write "$UNITS/$1" 644 say "# $OURS; $SELF --undo deletes it.
$2"
}

# The service alone sees a copy in place of one file, in which a node comes first. A unit of its own writes the copy before the service starts:
# systemd binds a file for all that a unit runs, which would copy the copy. Where the command fails there is none, and the service sees the file.
# Nor is there one of a file that is gone, which systemd would create empty. The command has twelve seconds, because D-Bus waits for a service for 25.
show_copy() { # SERVICE NAME FILE COMMAND [LINE [WATCHED…]]: the command gets the copy's path, and runs again when a watched path changes
  service=$1 maker=imirror-$2 shown=$3 command=$4 line=${5:-} copy=$RUN/$2/${3##*/}
  shift $(($# > 4 ? 5 : 4))
  for_service "$service" "[Unit]
Wants=$maker.service${1:+ $maker.path}
After=$maker.service${1:+ $maker.path}

[Service]
BindPaths=-$copy:$shown${line:+$newline$line}" || return
  say "$family $service $shown" >>"$work/bound"
  unit "$maker.service" "[Unit]
Description=Copy of $shown that uses an IntelligentMirror node
StartLimitIntervalSec=0

[Service]
Type=oneshot
ExecStart=-/bin/sh -c 'test -e $shown && timeout 12 $command$copy || rm -f $copy'"
  [ $# = 0 ] || unit "$maker.path" "[Unit]
Description=Watch for changes that affect the copy of $shown
StopWhenUnneeded=yes

[Path]
$(printf 'PathChanged=%s\n' "$@")"
}

# A service does not start at all where systemd may not bind files, as in many containers.
check_services() {
  [ -d /run/systemd/system ] || return 0
  while read -r owner service shown; do
    if [ "$owner" != "$family" ] || ! grep -qF " $UNITS/$service.service.d/" "$work/files" || binds "$shown"; then continue; fi
    withdraw "$family" "$UNITS/$service.service.d/imirror.conf"
    leave "$service: systemd cannot bind-mount a copy of $shown on this machine, so the service bypasses the cache"
  done <"$work/bound"
}

binds() { # FILE
  [ -e "$1" ] && mkdir -p "$RUN" && true >"$RUN/trial" &&
    timeout 20 systemd-run --quiet --collect -p Type=oneshot -p "BindPaths=$RUN/trial:$1" /bin/sh -c "[ ! -s $1 ]"
} </dev/null >/dev/null 2>&1

# PackageKit reads its settings once. It ends when it has nothing to do, and the next request starts it.
reload_units() {
  [ -d /run/systemd/system ] || return 0
  [ -z "$undo" ] || systemctl stop 'imirror-*.path'
  systemctl daemon-reload
  timeout 5 busctl call --auto-start=no org.freedesktop.PackageKit /org/freedesktop/PackageKit org.freedesktop.PackageKit SuggestDaemonQuit
} </dev/null >/dev/null 2>&1

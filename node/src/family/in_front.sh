
# --- Shared by our programs that stand in the path before a package manager, under its name: if a node answers, it reads for this run a
# copy of its settings in which the node comes first. Without one, and for all that fetches nothing, it runs as if ours were not there.

find_program() { # NAME: the package manager itself, in $program
  forget_node_as_proxy
  for program in /usr/bin /usr/sbin /bin /sbin; do
    program=$program/$1
    if [ -x "$program" ]; then
      # Ours say so in their second line.
      { read -r _ && read -r second; } <"$program"
      case $second in *'Written by imirror'*) ;; *) return ;; esac
    fi
  done 2>/dev/null
  printf '%s: command not found\n' "$1" >&2
  exit 127
}

forget_node_as_proxy() {
  [ -z "${http_proxy:-}" ] || ! is_node_by_hand "$http_proxy" || unset http_proxy
  [ -z "${HTTP_PROXY:-}" ] || ! is_node_by_hand "$HTTP_PROXY" || unset HTTP_PROXY
}

make_run_folder() { # NAME: a folder for this run, in $work. The package manager takes our place, and so our number: a later run removes it
  for work in "$RUN/$1".*; do [ -e "/proc/${work##*.}" ] || rm -rf "$work"; done
  work=$RUN/$1.$$
  mkdir -p "$RUN" && rm -rf "$work" && mkdir -m 700 "$work"
} 2>/dev/null

run_and_wait() { # COMMAND…: in this process group and with its signals, as if it had been started itself; for what is to be done after it
  stopped=''
  trap 'stopped=yes; kill "$child"' QUIT TERM
  trap 'stopped=yes; kill -HUP "$child"' HUP
  trap 'stopped=yes; kill -INT "$child"' INT
  exec 3<&0
  "$@" <&3 3<&- &
  child=$!
  exec 3<&-
  while :; do
    wait "$child"
    status=$?
    kill -0 "$child" 2>/dev/null || break
  done
}

servers=' '
gets_to() { # URL: does the node get to its server? Where this machine does not either, the node may still have what is wanted
  server=${1#*://}
  server=${1%%://*}://${server%%[/?]*}/
  case $servers in
    *" +$server "*) return 0 ;;
    *" -$server "*) return 1 ;;
  esac
  if get 2 "http://$node$PROBE?$server" >/dev/null || ! reaches "$server"; then
    servers="$servers +$server "
  else
    servers="$servers -$server "
    return 1
  fi
}

is_for_node() { # URL [yes]: fails for what stays as it is, with $why. The second says that signatures protect it, not HTTPS alone
  case $2:$1 in :https:*) why='its packages are not signed: only HTTPS protects them' && return 1 ;; esac
  if is_private "$1"; then
    why=$PRIVATE
  elif ! at_node "$1"; then
    why='unsupported URL scheme or format'
  elif ! gets_to "$1"; then
    why="$node cannot reach the upstream server"
    [ -z "${IMIRROR_CHECK:-}" ] || request 10 "$at/"
  else
    return 0
  fi
  return 1
}

bypass_proxy() { # for the node: a proxy for other servers may have no way to it. Some programs read one of the two first, some the other
  host=${node%:*}
  host=${host#[}
  host=${host%]}
  small=${no_proxy-${NO_PROXY-}} large=${NO_PROXY-${no_proxy-}}
  [ "$small" = '*' ] || export no_proxy="$host${small:+,$small}"
  [ "$large" = '*' ] || export NO_PROXY="$host${large:+,$large}"
}

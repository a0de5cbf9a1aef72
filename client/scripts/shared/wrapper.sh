
# --- Shared by the wrappers that come before a package manager in PATH. If a node responds, the package manager runs
# with a temporary copy of its settings in which the node comes first. If no node responds, or the command downloads
# nothing, it runs unchanged.

# Sets $program to the path of the real package manager.
find_program() { # NAME
  forget_node_as_proxy
  for program in /usr/bin /usr/sbin /bin /sbin; do
    program=$program/$1
    if [ -x "$program" ]; then
      # Skip imirror wrappers, which have a marker in their second line.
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

# Creates a directory for this run and stores its path in $work. The wrapper cannot clean up after `exec`, so the
# directory is named after the process ID, and a later run removes it.
make_run_folder() { # NAME
  for work in "$RUN/$1".*; do [ -e "/proc/${work##*.}" ] || rm -rf "$work"; done
  work=$RUN/$1.$$
  mkdir -p "$RUN" && rm -rf "$work" && mkdir -m 700 "$work"
} 2>/dev/null

# Runs COMMAND in this process group and forwards signals to it. Used instead of `exec` when the wrapper has work to do
# afterwards.
run_and_wait() { # COMMAND…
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
# Succeeds if the node can reach the server. Also succeeds if this machine cannot reach it either, because the node may
# have the files cached.
gets_to() { # URL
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

# Succeeds if URL can be fetched through the node, and otherwise sets $why. `yes` means that the repository is signed.
is_for_node() { # URL [yes]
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

# Adds the node to `no_proxy`, because the proxy may be unable to reach it. Both spellings are set, since programs
# differ in which they prefer.
bypass_proxy() {
  host=${node%:*}
  host=${host#[}
  host=${host%]}
  small=${no_proxy-${NO_PROXY-}} large=${NO_PROXY-${no_proxy-}}
  [ "$small" = '*' ] || export no_proxy="$host${small:+,$small}"
  [ "$large" = '*' ] || export NO_PROXY="$host${large:+,$large}"
}

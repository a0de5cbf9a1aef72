
# --- Shared by the wrappers that come before a package manager in PATH. If a node responds, the package manager runs
# with a temporary copy of its settings in which the node comes first. If no node responds, or the command downloads
# nothing, the package manager runs with its original settings.

# Finds the real package manager, or exits as a shell does for an unknown command.
# Sets $program.
find_program() { # NAME
  for program in /usr/bin /usr/sbin /bin /sbin; do
    program=$program/$1
    if [ -x "$program" ] && ! is_wrapper "$program"; then return; fi
  done
  printf '%s: command not found\n' "$1" >&2
  exit 127
}

# Succeeds if FILE is an imirror wrapper script, which is recognised by the marker comment in its second line.
# Uses no variables.
is_wrapper() { # FILE
  { read -r line && [ "$line" != "${line#\#!}" ] && read -r line; } <"$1" &&
    [ "$line" != "${line#*Written by imirror}" ]
} 2>/dev/null

# Unsets an HTTP proxy variable that points to a node, because using the node as a proxy would prevent the fallback to
# upstream.
# Reads and unsets $http_proxy and $HTTP_PROXY.
unset_node_proxy() {
  [ -z "${http_proxy:-}" ] || ! is_node_proxy "$http_proxy" || unset_for_caller http_proxy
  [ -z "${HTTP_PROXY:-}" ] || ! is_node_proxy "$HTTP_PROXY" || unset_for_caller HTTP_PROXY
}

# Succeeds if the wrapper can read FILE without consuming input that is meant for the package manager.
# Uses no variables.
is_rereadable() { # FILE
  case $1 in /dev/fd/* | /dev/std* | /proc/*) return 1 ;; esac
  [ -f "$1" ]
}

# Creates a private directory for this run. The wrapper cannot clean up after `exec`, so the directory is named after
# the process ID, and a later run removes it.
# Reads $RUN. Sets $work.
make_run_directory() { # NAME [SUBDIRECTORY…]
  work=$RUN/$1.$$ run_name=$1 run_directories=$work
  shift
  for subdirectory; do run_directories="$run_directories $work/$subdirectory"; done
  set -- "$RUN/$run_name".*
  for old in "$@"; do
    shift
    if [ -e "$old" ] && { [ "$old" = "$work" ] || [ ! -e "/proc/${old##*.}" ]; }; then set -- "$@" "$old"; fi
  done
  # shellcheck disable=SC2174,SC2086 # Only the directories of this run are private.
  { [ $# = 0 ] || rm -rf "$@"; } && mkdir -p -m 700 $run_directories
} 2>/dev/null

# Succeeds if text has been saved under NAME, and none of the FILEs on which that text depends has changed since. The
# fingerprint holds their inode change times. Wrappers save the output of programs that are slow to start.
# Reads $RUN. Sets $fingerprint, $saved_text.
load_saved_text() { # NAME FILE…
  saved_path=$RUN/$1
  shift
  fingerprint=$(exec stat -L -c '%n %i %s %z' "$@")
  [ -n "$fingerprint" ] && [ -r "$saved_path" ] && saved_text=$(exec cat "$saved_path") || return
  case $saved_text in "$fingerprint$newline$newline"*) saved_text=${saved_text#*"$newline$newline"} ;; *) false ;; esac
} 2>/dev/null

fingerprint=''
# Atomically saves TEXT for the next run, if `load_saved_text` has looked for it. Only root can read the file, because
# URLs may contain passwords. Always succeeds.
# Reads $RUN, $saved_path, $fingerprint.
save_text() { # TEXT
  [ -n "$fingerprint" ] && { [ -d "$RUN" ] || mkdir "$RUN"; } || return 0
  (umask 077 && printf '%s\n\n%s\n' "$fingerprint" "$1" >"$saved_path.$$") && mv -f "$saved_path.$$" "$saved_path" ||
    rm -f "$saved_path.$$" || :
} 2>/dev/null

# Runs COMMAND in this process group and forwards signals to it. Used instead of `exec` when the wrapper has work to do
# afterwards. A background command would read /dev/null, so standard input is passed on through descriptor 9.
# Sets $status, and $is_interrupted if a signal arrived.
run_and_wait() { # COMMAND…
  is_interrupted=''
  trap 'is_interrupted=yes; kill "$child"' QUIT TERM
  trap 'is_interrupted=yes; kill -HUP "$child"' HUP
  trap 'is_interrupted=yes; kill -INT "$child"' INT
  if { true 9<&0; } 2>/dev/null; then { "$@" <&9 9<&- & } 9<&0; else "$@" & fi
  child=$!
  while :; do
    wait "$child"
    status=$?
    kill -0 "$child" 2>/dev/null || break
  done
  trap - HUP INT QUIT TERM
}

# Runs the package manager with the server added to `no_proxy`, because a proxy may be unable to reach a node. Both
# spellings are set, since programs differ in which they prefer.
# Reads $program, $no_proxy, $NO_PROXY.
exec_with_server() { # HOST:PORT ARGUMENT…
  # libcurl ignores an empty `no_proxy`, but apk does not ignore an empty `NO_PROXY`.
  add_proxy_exception "$1" "${no_proxy:-${NO_PROXY-}}" && lower=$proxy_exceptions
  add_proxy_exception "$1" "${NO_PROXY-${no_proxy-}}"
  shift
  exec_as_caller "no_proxy=$lower" "NO_PROXY=$proxy_exceptions" "$program" "$@"
}

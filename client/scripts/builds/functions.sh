#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# The shell of a build step reads this file, which defines a function for apk and for each variant of dnf. None of them
# reads a variable that could activate a hook, and a wrapper in PATH is what a step would link to, delete or save. The
# builtins that look up a command get functions too, which hide all the others. They also hide a step's own function
# with such a name, and an inherited ERR trap can run more than once.

# Defines a function for each NAME, unless bash has inherited one from the step. The function adds nothing to the output
# of `set -x`, and `set -a` does not export it, because it would fail in a script that has not read this file.
# Uses no variables.
# shellcheck disable=SC3043,SC3044 # A shell that lacks these builtins goes on without them.
imirror_define() { # NAME…
  { local - && set +a; } 2>/dev/null
  while [ $# -gt 0 ]; do
    declare -F "$1" >/dev/null 2>&1 || eval "$1() { { local -; set +x; } 2>/dev/null; imirror_call $1 \"\$@\"; }"
    shift
  done
}

# Removes the functions that have the name of a command.
# Uses no variables.
imirror_undefine() {
  unset -f apk dnf dnf5 microdnf yum command hash type
}

# Runs a builtin as if there were no functions, or a package manager with its hook.
# Uses no variables.
imirror_call() { # NAME ARGUMENT…
  case $1:${2-} in
    command:-*[vV]* | hash:[!-]* | type:*) (imirror_undefine && "$@") ;;
    command:* | hash:*)
      unset -f "$1"
      "$@"
      set -- "$1" $?
      imirror_define "$1"
      return "$2"
      ;;
    *)
      (
        imirror_undefine
        imirror_program=$(command -v "$1") || :
        case $imirror_program in
          /usr/bin/* | /usr/sbin/* | /bin/* | /sbin/*)
            [ ! -x /usr/local/lib/imirror/run ] || { shift && exec /usr/local/lib/imirror/run "$imirror_program" "$@"; }
            ;;
        esac
        "$@"
      )
      ;;
  esac
}

imirror_define apk dnf dnf5 microdnf yum command hash type

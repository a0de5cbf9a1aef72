#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# The shell of a build step reads this file, which defines a function for apk and for each variant of dnf. None of them
# reads a variable that could activate a hook, and a wrapper in PATH is what a step would link to, delete or save. The
# builtins that look up a command get functions too, which hide all the others.

# Defines a function for each NAME, which adds nothing to the output of `set -x`.
# Uses no variables.
imirror_define() { # NAME…
  while [ $# -gt 0 ]; do
    eval "$1() { { local -; set +x; } 2>/dev/null; imirror_call $1 \"\$@\"; }"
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

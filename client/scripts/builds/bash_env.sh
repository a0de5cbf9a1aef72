#!/bin/bash
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# In a build step, BASH_ENV names this file, so bash reads it before each script. bash ignores a missing file, so the
# variable is harmless in a chroot or in the finished image.

# Defines the functions for the package managers if the script mentions one. The argument restores `$_`.
# Reads $BASH_EXECUTION_STRING.
imirror_start() { # LAST_ARGUMENT
  unset -f imirror_start
  case ${BASH_EXECUTION_STRING-} in
    *apk* | *dnf* | *yum*) ;;
    '') [ -f "$0" ] && command grep -qIwE 'apk|dnf5?|microdnf|yum' "$0" || return 0 ;;
    *) return 0 ;;
  esac
  # shellcheck source=/dev/null
  . /usr/local/lib/imirror/functions || :
}

{ imirror_start "$_"; } 2>/dev/null

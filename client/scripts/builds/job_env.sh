#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# The shell of a CI job reads this file. A runner can pass its script on standard input, where it cannot be searched for
# a package manager. The hooks are therefore activated for each one that the image has. A variable that the image or the
# job has set stays unchanged.

# shellcheck source=/dev/null
{
  if [ -e /usr/local/sbin/imirror-setup ]; then
    : The image is set up, and has its own hooks.
  else
    if [ -x /usr/bin/apt-get ] && [ -z "${APT_CONFIG+set}" ]; then export APT_CONFIG=/usr/local/lib/imirror/apt.conf; fi
    if [ -x /usr/bin/dnf ] || [ -x /usr/bin/dnf5 ] || [ -x /usr/bin/microdnf ] || [ -x /sbin/apk ]; then
      [ -n "${BASH_ENV+set}" ] || export BASH_ENV=/usr/local/lib/imirror/bash-env
      . /usr/local/lib/imirror/functions || :
    fi
  fi
} 2>/dev/null

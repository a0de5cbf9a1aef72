#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# In a CI job, BASH_ENV names this file, and other shells can read it too. A runner can pass its script on standard
# input, where it cannot be searched for a package manager. The functions are therefore defined if the image has one.

# shellcheck source=/dev/null
{
  if [ -e /usr/local/sbin/imirror-setup ]; then
    : The image is set up, and has its own hooks.
  elif [ -x /usr/bin/dnf ] || [ -x /usr/bin/dnf5 ] || [ -x /usr/bin/microdnf ] || [ -x /sbin/apk ]; then
    . /usr/local/lib/imirror/functions || :
  fi
} 2>/dev/null

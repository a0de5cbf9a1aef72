#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# Runs inside a build step, before its command. The arguments are the node, the exclusions and the command's first
# word. Prints the shell commands that activate the hooks.

hooks=/dev/.imirror run=/dev/.imirror-run

# An image that is set up has its own hooks.
[ ! -e /usr/local/sbin/imirror-setup ] && [ ! -e /usr/sbin/imirror-setup ] || exit
printf '%s\n' "$1" >$run/nodes && printf %s "$2" >$run/exclusions && [ -r $hooks/exclusions ] || exit

if [ -z "${APT_CONFIG+set}" ] && [ -x /usr/bin/apt-get ] && [ -r $hooks/apt.conf ]; then
  echo "export APT_CONFIG=$hooks/apt.conf"
fi

# A script must not find a package manager that the image lacks, or miss the image's own wrapper.
for name in apk dnf dnf5 microdnf yum; do
  case $name in apk) wrapper=$hooks/apk ;; *) wrapper=$hooks/dnf ;; esac
  program=$(command -v $name)
  case ${program%/*} in /usr/bin | /usr/sbin | /bin | /sbin) ;; *) continue ;; esac
  { [ -x $wrapper ] && mkdir -p $run/bin && ln -s $wrapper $run/bin/$name; } || continue
  # For `RUN ["dnf", …]`, podman has already searched PATH.
  [ "$3" != "$program" ] || echo "shift; set -- $run/bin/$name \"\$@\""
done
[ ! -d $run/bin ] || echo "PATH=$run/bin:\$PATH"

#!/bin/sh
# Written by imirror; `/usr/local/sbin/imirror-setup --undo` takes it away.
# The wrapper for dnf5 without the `actions` plugin. It passes the node's URLs to dnf5 as `--setopt` options.
# With `--imirror=FILE`, it writes the same settings to an override file for services.
program=/usr/bin/${0##*/} overrides=''
program=${program%-in-front}
case $1 in --imirror=*) overrides=${1#*=} ;; esac
for plugin in /usr/lib*/libdnf5/plugins/actions.so /usr/lib/*/libdnf5/plugins/actions.so; do
  [ ! -e "$plugin" ] || [ -z "$overrides" ] || exit 1
  [ ! -e "$plugin" ] || exec "$program" "$@"
done
# Bypass the node if the command line sets a repository's URL or forbids downloads.
case " $*" in *.baseurl=* | *.metalink=* | *.mirrorlist=* | *' -C'* | *' --cacheonly'*) exec "$program" "$@" ;; esac

# Prints the settings to change. Only the arguments that select or configure repositories are passed to the query.
changes() { # ARGUMENTS
  left=$#
  while [ "$left" -gt 0 ]; do
    case $1 in
      --setopt | --repofrompath | --releasever | --repo | --repoid | --enable-repo | --enablerepo | --disable-repo | --disablerepo | \
        --installroot | --forcearch | --config | -c)
        [ "$left" -gt 1 ] || return
        set -- "$@" "$1" "$2"
        shift && left=$((left - 1))
        ;;
      --setopt=* | --repofrompath=* | --releasever=* | --repo=* | --repoid=* | --enable-repo=* | --enablerepo=* | --disable-repo=* | \
        --disablerepo=* | --installroot=* | --forcearch=* | --config=* | --use-host-config | --no-gpgchecks | --nogpgcheck) set -- "$@" "$1" ;;
    esac
    shift && left=$((left - 1))
  done
  LC_ALL=C "$program" "$@" --dump-variables --dump-main-config --dump-repo-config='*' 2>/dev/null </dev/null |
    sed 's/^======== "\(.*\)" repository.*/[\1]/' | /usr/local/lib/imirror/dnf-repositories $$
}

if [ -n "$overrides" ]; then
  # Compute the content first and write it in one step, because another service may be reading the file.
  sections=$(changes | sed 's/^\([^ ]*\) \([^ ]*\) /[\1]\n\2=/')
  mkdir -p "${overrides%/*}" && printf '%s\n' "$sections" >"$overrides"
  exit
fi

[ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2
set -f
IFS='
'
# shellcheck disable=SC2046
exec "$program" $(changes "$@" | sed 's/^\([^ ]*\) \([^ ]*\) /--setopt=\1.\2=/') "$@"

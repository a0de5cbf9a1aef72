
# --- The wrapper for dnf5 without the `actions` plugin. It passes the node's URLs to dnf5 as `--setopt` options. With
# `--imirror=FILE`, it writes the same settings to an override file for services.

program=/usr/bin/${0##*/} overrides=''
program=${program%-in-front}
case $1 in --imirror=*) overrides=${1#*=} ;; esac
for plugin in /usr/lib*/libdnf5/plugins/actions.so /usr/lib/*/libdnf5/plugins/actions.so; do
  # A build step has no hook for the plugin.
  if [ ! -e "$plugin" ] || [ ! -e "$HERE/dnf5" ]; then continue; fi
  [ -z "$overrides" ] || exit 1
  exec_as_caller "$program" "$@"
done
cache=/var/cache/libdnf5
[ -w $cache ] || cache=$HOME/.cache/libdnf5
for repair in --delete-installed --restore-lists; do "$HERE/dnf-cache" $repair "$cache"; done </dev/null 2>/dev/null
# Bypass the node if the command line sets a repository's URL or forbids downloads, or if it names a pipe, because
# querying dnf5's settings would consume the pipe's input.
case " $*" in
  *.baseurl=* | *.metalink=* | *.mirrorlist=* | *' -C'* | *' --cacheonly'*) exec_as_caller "$program" "$@" ;;
  *[\ =]/dev/fd/* | *[\ =]/dev/stdin* | *[\ =]/proc/*) exec_as_caller "$program" "$@" ;;
esac

# Prints the repository settings that point dnf5 to a node. They are computed from dnf5's configuration dump, for which
# dnf5 is run with only the arguments that select or configure repositories.
# Reads $program.
print_changes() { # ARGUMENT…
  takes_value=''
  for word; do
    shift
    case $takes_value:${word%%=*} in
      yes:*) takes_value='' ;;
      :--setopt | :--repofrompath | :--releasever | :--repo | :--repoid | :--enable-repo | :--enablerepo | \
        :--disable-repo | :--disablerepo | :--installroot | :--forcearch | :--config | :-c)
        [ "$word" != "${word%%=*}" ] || takes_value=yes
        ;;
      :--use-host-config | :--no-gpgchecks | :--nogpgcheck) ;;
      *) continue ;;
    esac
    set -- "$@" "$word"
  done
  [ -z "$takes_value" ] || return
  exec_as_caller LC_ALL=C "$program" "$@" --dump-variables --dump-main-config --dump-repo-config='*' 2>/dev/null |
    sed 's/^======== "\(.*\)" repository.*/[\1]/' | "$HERE/dnf-repositories" $$
} </dev/null

if [ -n "$overrides" ]; then
  # Compute the content first and write it in one step, because another service may be reading the file.
  sections=$(print_changes | sed 's/^\([^ ]*\) \([^ ]*\) /[\1]\n\2=/')
  mkdir -p "${overrides%/*}" && printf '%s\n' "$sections" >"$overrides"
  exit
fi

[ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2
options=$(print_changes "$@" | sed 's/^\([^ ]*\) \([^ ]*\) /--setopt=\1.\2=/')
set -f
IFS=$newline
# shellcheck disable=SC2086
set -- $options "$@"
unset IFS
exec_as_caller "$program" "$@"

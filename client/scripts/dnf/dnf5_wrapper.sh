
# --- The wrapper for dnf5 without the `actions` plugin. It passes the node's URLs to dnf5 as `--setopt` options. With
# `--imirror=FILE`, it writes the same settings to an override file for services. With the plugin, the wrapper only
# exempts the node from dnf5's proxy.

program=/usr/bin/${0##*/} overrides=''
program=${program%-in-front}
case $1 in --imirror=*) overrides=${1#*=} ;; esac
for plugin in /usr/lib*/libdnf5/plugins/actions.so /usr/lib/*/libdnf5/plugins/actions.so; do
  if [ ! -e "$plugin" ] || [ ! -e "$HERE/dnf5" ]; then continue; fi
  [ -z "$overrides" ] || exit 1
  variable=$("$HERE/dnf5-no-proxy" </dev/null 2>/dev/null)
  exec_as_caller ${variable:+"$variable"} "$program" "$@"
done
cache=/var/cache/libdnf5
[ -w $cache ] || cache=$HOME/.cache/libdnf5
for repair in --delete-installed --restore-lists; do "$HERE/dnf-cache" $repair "$cache"; done </dev/null 2>/dev/null

if [ -n "$overrides" ]; then
  if [ -x "$HERE/dnf5-no-proxy" ]; then sets_no_proxy=yes; else sets_no_proxy=''; fi
  # Compute the content first and write it in one step, because another service may be reading the file.
  sections=$(print_changes | sed -e '/^[^ ]* no_proxy /d' -e 's/^\([^ ]*\) \([^ ]*\) /[\1]\n\2=/')
  mkdir -p "${overrides%/*}" && printf '%s\n' "$sections" >"$overrides"
  exit
fi

find_dnf5_options "$@"
[ -n "$options" ] || exec_dnf5 "$@"
# dnf5 runs in the foreground, because a background process would ignore Ctrl-C.
trap : INT
(exec_dnf5 "$@")
status=$?
"$HERE/dnf-cache" --after-loading "$cache" </dev/null
[ "$status" = 0 ] || exit "$status"

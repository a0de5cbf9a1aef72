
# --- The wrapper for every variant of dnf in a build step. It runs that variant with its usual hook, and then deletes
# the hook's files from dnf's cache, which becomes part of the image.

find_program "${0##*/}"
case $(readlink -f "$program") in
  */dnf5) hook=$HERE/dnf5-in-front ;;
  */microdnf) hook=$HERE/microdnf ;;
  */dnf-3 | */dnf4)
    hook=$program
    # `pluginpath` replaces dnf's own directory, so leave dnf alone if that directory is not certain.
    plugins=$(printf %s /usr/lib/python3*/*-packages/dnf/__init__.py)
    if [ -f "$plugins" ] && ! grep -qs '^ *pluginpath' /etc/dnf/dnf.conf; then
      case " $*" in
        *pluginpath* | *' -c'* | *' --conf'*) ;;
        *) set -- "--setopt=pluginpath=${plugins%/*}-plugins,$HERE/dnf-plugins" "$@" ;;
      esac
    fi
    ;;
  *) hook='' ;;
esac
caches=$RUN/dnf-caches
{ [ -x "$hook" ] && mkdir -p "$RUN" && true >>"$caches"; } 2>/dev/null || exec_as_caller "$program" "$@"
run_and_wait exec_as_caller "$hook" "$@"

# Succeeds if DIRECTORY is on a cache mount, which is not part of the image, and which another build may be using.
# Uses no variables.
is_mounted() { # DIRECTORY
  while read -r _ mount_point _; do
    case $1/ in "$mount_point"/*) return 0 ;; esac
  done </proc/self/mounts
  return 1
}

{
  sort -u "$caches" | while IFS= read -r cache; do
    if [ ! -d "$cache" ] || is_mounted "$cache"; then continue; fi
    for repair in --delete-installed --restore-lists; do "$HERE/dnf-cache" $repair "$cache"; done
    for file in "$cache"/imirror-*; do dnf_remove_result "$file"; done
  done
} >/dev/null 2>&1
[ "$status" = 0 ] || exit "$status"

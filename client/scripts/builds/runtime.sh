#!/bin/sh
# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.
# podman and Docker run this script instead of the OCI runtime of the same name. It adds the hooks to a build step, and
# passes every call on to the real runtime. podman calls it for all containers, so it starts no process for those.

imirror_previous=''
for imirror_word; do
  case $imirror_previous:${imirror_word%/*}:${imirror_word##*/} in
    --bundle:*:buildah[0-9]* | --bundle:*/buildkit/executor:*)
      "${0%/*/*}/prepare" "$imirror_word" </dev/null >/dev/null 2>&1
      ;;
  esac
  imirror_previous=$imirror_word
done

# Search in the same order as the builder.
case $0 in
  */docker/*) imirror_rest=$PATH: ;;
  *) imirror_rest=/usr/bin:/usr/sbin:/usr/local/bin:/usr/local/sbin:/sbin:/bin: ;;
esac
while [ -n "$imirror_rest" ]; do
  imirror_runtime=${imirror_rest%%:*}/${0##*/} imirror_rest=${imirror_rest#*:}
  [ "$imirror_runtime" = "$0" ] || [ ! -x "$imirror_runtime" ] || exec "$imirror_runtime" "$@"
done
echo "imirror: ${0##*/} is no longer installed. Run imirror-setup." >&2
exit 127

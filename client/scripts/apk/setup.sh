
# === apk: a wrapper passes apk a repository list that points to a node

FAMILIES="$FAMILIES apk"

apk_place() {
  place=/etc/apk
  # apk 3 does not need the `repositories` file; the directory is enough.
  [ ! -e "$root/etc/apk/repositories" ] || place=/etc/apk/repositories
}

apk_files() {
  in_path apk
}

apk_check() {
  check_in_path apk libfetch/2.0
}


# === apk: a wrapper passes apk a repository list that points to a node

FAMILIES="$FAMILIES apk"

# Sets $place to the path that exists if apk is installed.
# Reads $root.
apk_place() {
  place=/etc/apk
  # apk 3 does not need the `repositories` file; the directory is enough.
  [ ! -e "$root/etc/apk/repositories" ] || place=/etc/apk/repositories
}

# Stages the apk wrapper script.
# Sets $place.
apk_files() {
  in_path apk
}

# Tests that the apk wrapper runs, and reports which repositories a node serves.
# Sets $why if it fails.
apk_check() {
  check_in_path apk libfetch/2.0
}


# === apk: a wrapper passes apk a repository list that points to a node

FAMILIES="$FAMILIES apk"
apk_place=/etc/apk

# Stages the apk wrapper script.
# Sets $place.
apk_files() {
  stage_wrapper apk
}

# Tests that the apk wrapper runs, and reports which repositories a node serves.
# Sets $why if it fails.
apk_check() {
  check_wrapper apk libfetch/2.0
}


# --- The hashes in the names of dnf's cache directories. Each takes three processes to compute, and a command needs up
# to three for each repository, so they are saved until the next boot. A private URL is never saved.

SAVED_HASHES=$RUN/dnf-hashes
SAVED_HASHES_MAX=128
saved_hashes=$newline

# Reads the saved hashes, and discards them if there are too many.
# Sets $saved_hashes, which has a `<TEXT> HASH` line for each.
load_url_hashes() {
  [ -r "$SAVED_HASHES" ] || return 0
  hash_count=0
  while IFS= read -r line; do
    saved_hashes=$saved_hashes$line$newline hash_count=$((hash_count + 1))
  done <"$SAVED_HASHES"
  [ $hash_count -le $SAVED_HASHES_MAX ] || rm -f "$SAVED_HASHES"
} 2>/dev/null

# Reads $saved_hashes. Sets $url_hash to the first 16 digits of the SHA-256 of TEXT.
find_url_hash() { # TEXT
  url_hash=${saved_hashes#"${saved_hashes%%"$newline<$1> "*}$newline<$1> "}
  url_hash=${url_hash%%"$newline"*}
  case ${#url_hash}:$url_hash in *:*[!0-9a-f]*) ;; 16:*) return 0 ;; esac

  url_hash=$(printf %s "$1" | sha256sum)
  url_hash=${url_hash%"${url_hash#????????????????}"}
  case $1 in file:*) ;; *) ! is_private "$1" list || return 0 ;; esac
  [ -d "$RUN" ] || { [ -w "${RUN%/*}" ] && mkdir "$RUN"; } || return 0
  umask 077
  printf '<%s> %s\n' "$1" "$url_hash" >>"$SAVED_HASHES"
  umask 022
} 2>/dev/null

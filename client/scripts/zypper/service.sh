
# --- Copies for a service that uses libzypp. They exist while the service runs, and the service can enable or disable
# repositories in them.

# Prints `0 ALIAS` or `1 ALIAS` for each copied repository.
# Reads $work.
print_enabled() {
  query_zypper "$work/zypp.conf" repos | sed -n 's/^<repo alias="\([^"]*\)".* enabled="\([01]\)".*/\2 \1/p'
}

# Creates the copies and writes FILE, which the service reads as its zypp.conf.
# Reads $work. Sets $skips_refresh and the variables of `copy_settings`.
begin_service() { # FILE
  # systemd runs this again if the service is started while it is already running. Keep the existing copies in that
  # case.
  [ ! -s "$work/enabled" ] || return 0
  # Skip the refresh of repository services, so that starting the service does not wait for any server.
  skips_refresh=yes
  rm -rf "$work"
  mkdir -p "${1%/*}" && mkdir -m 700 "$work" && copy_settings && print_enabled >"$work/enabled" || return
  # The service's working directory is $work, so paths under /proc/self/cwd resolve to the copies. Package scripts read
  # the same file but run in /, so they change the original directories.
  mkdir -p "$work${repositories_directory%/*}" "$work${services_directory%/*}" &&
    ln -s "$work/repos.d" "$work$repositories_directory" && ln -s "$work/services.d" "$work$services_directory" &&
    printf '%s\n[main]\nreposdir = /proc/self/cwd%s\nservicesdir = /proc/self/cwd%s\n' \
      "$settings" "$repositories_directory" "$services_directory" >"$1"
}

# Applies the service's changes to the original files, and deletes the copies.
# Reads $work, $program. Sets $imirror_caller and the variables of `read_settings`.
end_service() {
  [ -s "$work/enabled" ] && cd / || return 0
  # The service often exits because a zypper process is waiting for the lock. These commands change no packages, so they
  # can ignore the lock.
  imirror_caller="$imirror_caller${newline}export ZYPP_READONLY_HACK=1"
  print_enabled | grep -vxF -f "$work/enabled" >"$work/changed"
  # Keep the files that the service has added. They are the ones without a `plugin:imirror` URL.
  read_settings
  find "$work/repos.d" -name '*.repo' -newer "$work/enabled" | while IFS= read -r file; do
    [ -e "$repositories_directory/${file##*/}" ] || grep -q plugin:imirror "$file" ||
      cp "$file" "$repositories_directory"
  done
  while read -r is_enabled alias; do
    if [ "$is_enabled" = 1 ]; then change=--enable; else change=--disable; fi
    decode_entities "$alias"
    (exec_as_caller "$program" --non-interactive modifyrepo $change "$text") </dev/null
  done <"$work/changed"
  rm -rf "$work"
}

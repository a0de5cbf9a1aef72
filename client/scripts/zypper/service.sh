
# --- Copies of the .repo files for a service that uses libzypp, such as PackageKit. The copies exist while the service
# runs, and the service can enable or disable repositories in the copies.

# Prints `0 ALIAS` (disabled) or `1 ALIAS` (enabled) for each copied repository.
# Reads $work.
print_enabled() {
  query_zypper "$work/zypp.conf" repos | sed -n 's/^<repo alias="\([^"]*\)".* enabled="\([01]\)".*/\2 \1/p'
}

# Copies the .repo files for PackageKit and writes FILE, which PackageKit reads as its zypp.conf.
# Reads $work. Sets $skips_refresh and the variables of `copy_settings`.
begin_service() { # FILE
  # systemd runs this function again if PackageKit is started while it is already running. Keep the existing copies in
  # that case.
  [ ! -s "$work/enabled" ] || return 0
  # Skip the refresh of repository services, so that PackageKit's startup does not wait for any server.
  skips_refresh=yes
  rm -rf "$work"
  mkdir -p "${1%/*}" && mkdir -m 700 "$work" || return
  # PackageKit cannot show the warning about an old copy, and would report that there are no updates.
  true >"$work/checks-for-updates" && copy_settings && print_enabled >"$work/enabled" || return
  # PackageKit's working directory is $work, so paths under /proc/self/cwd resolve to the copies. The install scripts of
  # packages read the same zypp.conf but run in /, so for them the paths resolve to the original directories.
  mkdir -p "$work${repositories_directory%/*}" "$work${services_directory%/*}" &&
    ln -s "$work/repos.d" "$work$repositories_directory" && ln -s "$work/services.d" "$work$services_directory" &&
    printf '%s\n[main]\nreposdir = /proc/self/cwd%s\nservicesdir = /proc/self/cwd%s\n' \
      "$settings" "$repositories_directory" "$services_directory" >"$1"
}

# Applies PackageKit's repository changes to the original .repo files, and deletes the copies.
# Reads $work, $program. Sets $imirror_caller and the variables of `read_settings`.
end_service() {
  [ -s "$work/enabled" ] && cd / || return 0
  # PackageKit often exits because a zypper process is waiting for the libzypp lock. The zypper commands below change no
  # packages, so they can ignore that lock.
  imirror_caller="$imirror_caller${newline}export ZYPP_READONLY_HACK=1"
  print_enabled | grep -vxF -f "$work/enabled" >"$work/changed"
  # Keep the .repo files that PackageKit has added, which are the new files without a `plugin:imirror` URL.
  read_settings
  for file in "$work"/repos.d/*.repo; do
    [ -e "$repositories_directory/${file##*/}" ] || grep -q plugin:imirror "$file" ||
      ! is_any_newer_than "$work/enabled" "$file" || cp "$file" "$repositories_directory"
  done
  while read -r is_enabled alias; do
    if [ "$is_enabled" = 1 ]; then change=--enable; else change=--disable; fi
    decode_entities "$alias"
    (exec_as_caller "$program" --non-interactive modifyrepo $change "$text") </dev/null
  done <"$work/changed"
  rm -rf "$work"
}

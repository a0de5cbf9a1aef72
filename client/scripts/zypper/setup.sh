
# === zypper: a wrapper makes zypper read copies of its .repo files, and a libzypp URL resolver points those copies to a
# node

FAMILIES="$FAMILIES zypper"
zypper_place=/etc/zypp/repos.d

# Stages the wrapper, the URL resolver and the settings for PackageKit.
# Reads $root. Sets $place, $zypper.
zypper_files() {
  stage_wrapper zypper || return
  stage_file /usr/lib/zypp/plugins/urlresolver/imirror 755 shell_program zypper-url
  zypper=$place/zypper
  # A user's zypper accepts root's metadata only through the wrapper, and a user's PATH can lack the sbin directories.
  if ! is_same_directory "$place" /usr/local/bin && [ "$forbidden" != /usr/local/bin/zypper ] &&
    { ! exists "$root/usr/local/bin/zypper" || is_ours /usr/local/bin/zypper; }; then
    stage_file /usr/local/bin/zypper 755 shell_program zypper
  fi
  ! has_library packagekit-backend/libpk_backend_zypp.so || zypper_for_packagekit
  for program in /usr/sbin/yast2 /usr/bin/myrlyn; do
    [ ! -e "$root$program" ] ||
      queue_not_cached "$program cannot use the imirror wrapper: it is started by its full path and edits the .repo files."
  done
}

# Makes PackageKit read copies of the .repo files that point to a node. PackageKit clears its environment, so the
# location of the copies must be set in a file: zypp.conf, or a drop-in if libzypp is recent enough to run without
# zypp.conf.
# Reads $root, $zypper.
zypper_for_packagekit() {
  settings=/etc/zypp/zypp.conf
  if [ ! -e "$root$settings" ]; then
    settings=$settings.d/zz-imirror.conf
    stage_file $settings 644 \
      print_line "# $OURS; $SELF --undo deletes it. For PackageKit, systemd mounts a generated file here."
  fi
  stage_service_copy packagekit zypper $settings "$zypper --imirror=" "WorkingDirectory=-$RUN/packagekit
ExecStopPost=-$zypper --imirror-end"
}

# Prints the proxies in libzypp's settings.
# Reads $root.
zypper_proxy() {
  ! grep -qs '^PROXY_ENABLED="\{0,1\}yes' "$root/etc/sysconfig/proxy" ||
    sed -n 's/^HTTPS\{0,1\}_PROXY="\{0,1\}\([^"]*\).*/\1/p' "$root/etc/sysconfig/proxy"
}

# Deletes the hook's files from zypper's cache.
# Reads $root.
zypper_remove_results() {
  remove "$root/var/cache/zypp/imirror-logins"
  remove "$root/var/cache/zypp/imirror-old-copies"
}

# Tests that the zypper wrapper runs, and reports which repositories a node serves.
# Sets $why if it fails.
zypper_check() {
  check_wrapper zypper 'ZYpp 17'
}

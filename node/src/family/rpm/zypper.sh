
# === zypper: our program of that name lets it read copies of its repositories, and a resolver of libzypp's says where they are

FAMILIES="$FAMILIES zypper"

zypper_place() {
  place=/etc/zypp/repos.d
}

zypper_files() {
  in_path zypper || return
  write /usr/lib/zypp/plugins/urlresolver/imirror 755 shell_program zypper-url
  zypper=$place/zypper
  ! has_library packagekit-backend/libpk_backend_zypp.so || zypper_for_packagekit
  for program in /usr/sbin/yast2 /usr/bin/myrlyn; do
    [ ! -e "$root$program" ] || leave "$program: it is started by its full path and edits the repository files that it reads, so it bypasses the cache"
  done
}

# PackageKit reads the same copies as zypper. It empties its environment, so a file has to name them: zypp.conf, or where libzypp is new enough to do
# without, a drop-in.
zypper_for_packagekit() {
  settings=/etc/zypp/zypp.conf
  if [ ! -e "$root$settings" ]; then
    settings=$settings.d/zz-imirror.conf
    write $settings 644 say "# $OURS; $SELF --undo deletes it. PackageKit sees another file in its place."
  fi
  show_copy packagekit zypper $settings "$zypper --imirror=" "WorkingDirectory=-$RUN/packagekit
ExecStopPost=-$zypper --imirror-end"
}

zypper_check() {
  check_in_path zypper 'ZYpp 17'
}

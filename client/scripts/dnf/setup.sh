# === dnf: after dnf has read its repositories, a hook points them to a node for the current run. dnf 4 runs the hook
# from a Python plugin, and dnf5 from its `actions` plugin. Other programs that use dnf 4's library get modified copies
# of the .repo files.

FAMILIES="$FAMILIES dnf"
dnf_place=/etc/dnf
DNF5_ACTIONS=/etc/dnf/libdnf5-plugins/actions.d/imirror.actions
DNF5_UPGRADE_NOTICE='The package libdnf5-plugin-actions requires its own version of libdnf5, so installing it can upgrade dnf5.'

# Stages the hooks for all variants of dnf that are installed.
# Reads $root. Sets $has_dnf_proxy, and $microdnf and $packagekit if those programs need copies of the .repo files.
dnf_files() {
  # An earlier run may have seen a proxy variable that this run does not have.
  if [ -e "$root$HERE/dnf5-no-proxy" ] || find_proxy; then has_dnf_proxy=yes; else has_dnf_proxy=''; fi
  stage_file "$HERE/dnf-repositories" 755 shell_program dnf-repositories
  stage_file "$HERE/dnf-cache" 755 shell_program dnf-cache
  for_each_file "$root/usr/lib" 'python3*/*-packages/dnf/__init__.py' dnf4_plugin
  [ ! -e "$root/usr/bin/dnf5" ] || dnf5_actions
  microdnf='' packagekit=''
  # If microdnf is a symbolic link, dnf5 has replaced it.
  [ ! -f "$root/usr/bin/microdnf" ] || [ -h "$root/usr/bin/microdnf" ] || microdnf=yes
  ! has_library packagekit-backend/libpk_backend_dnf.so || packagekit=yes
  [ -z "$microdnf$packagekit" ] || stage_file "$HERE/dnf-copies" 755 shell_program dnf-copies
  [ -z "$microdnf" ] || stage_wrapper microdnf
  [ -z "$packagekit" ] || dnf_for_packagekit
  [ -z "$has_dnf_proxy" ] || ! has_library 'packagekit-backend/libpk_backend_dnf*.so' ||
    queue_not_cached "PackageKit, if dnf's settings name a proxy."
  [ ! -e "$root/usr/bin/rpm-ostree" ] ||
    queue_not_cached 'rpm-ostree reads its repositories from the deployment that it is upgrading.'
}

# Prints the proxies in dnf's settings.
# Reads $root.
dnf_proxy() {
  for settings in etc/dnf/dnf.conf 'etc/dnf/libdnf5.conf.d/*.conf' 'etc/dnf/repos.override.d/*.repo' \
    'etc/*.repos.d/*.repo' 'usr/share/dnf5/libdnf.conf.d/*.conf' 'usr/share/dnf5/repos*.d/*.repo'; do
    for_each_file "$root" "$settings" grep '^proxy[[:space:]]*='
  done 2>/dev/null | sed -e '/_none_/d' -e 's/^[^=]*=[[:space:]]*//'
}

# Gives PackageKit a dnf.conf that selects copies of the .repo files, which point to a node. While PackageKit runs,
# changes are synchronised between the copies and the originals in both directions.
# Reads $HERE, $RUN.
dnf_for_packagekit() {
  state=$RUN/dnf
  stage_service_copy packagekit dnf /etc/dnf/dnf.conf "$HERE/dnf-copies --service " \
    "ExecStopPost=-/bin/sh $HERE/dnf-copies --write-back $state/dnf.conf" \
    /etc/yum.repos.d "$state/repos.d/etc/yum.repos.d" /etc/dnf/vars /etc/dnf/repos.override.d
}

# Stages imirror's dnf 4 plugin in the Python installation that contains the given dnf/__init__.py.
# Reads $root.
dnf4_plugin() { # DNF_INIT_PY
  plugins=${1%/dnf/*}/dnf-plugins
  stage_file "${plugins#"$root"}/imirror.py" 644 program dnf4.py
}

# Stages the hook for dnf5.
# Reads $HERE, $OURS, $SELF, $has_dnf_proxy.
dnf5_actions() {
  stage_file "$HERE/dnf5" 755 shell_program dnf5
  stage_file $DNF5_ACTIONS 644 print_dnf5_actions
  [ -z "$has_dnf_proxy" ] || dnf5_behind_proxy
  has_library libdnf5/plugins/actions.so || dnf5_without_actions
}

# Makes the dnf5 wrapper and dnf5's services add the node to `no_proxy`. systemd reads an `EnvironmentFile` again for
# each command of a service.
# Reads $HERE, $RUN.
dnf5_behind_proxy() {
  stage_file "$HERE/dnf5-no-proxy" 755 shell_program dnf5-no-proxy
  dnf5_wrappers
  for name in $(print_dnf5_services) dnf5daemon-server; do
    ! has_service "$name" || stage_unit "$name.service.d/imirror-no-proxy.conf" "[Service]
ExecStartPre=-/bin/sh -c 'mkdir -p $RUN && $HERE/dnf5-no-proxy >$RUN/$name.env'
EnvironmentFile=-$RUN/$name.env
ExecStopPost=-/bin/rm -f $RUN/$name.env"
  done
  queue_note 'Programs that call dnf5 by its full path or use libdnf5 bypass the cache, unless no_proxy has 127.0.0.1.'
}

# Stages the wrapper under each name of dnf5.
# Reads $root.
dnf5_wrappers() {
  for name in dnf5 dnf yum microdnf; do
    case $name:$(readlink "$root/usr/bin/$name") in
      dnf5:* | *[:/]dnf5)
        if sudo_forbids "/usr/local/bin/$name"; then
          report_sudo_rule "/usr/bin/$name" "/usr/local/bin/$name"
        else
          stage_file "/usr/local/bin/$name" 755 shell_program dnf5-in-front
        fi
        ;;
    esac
  done
  stage_file "$HERE/dnf5-in-front" 755 shell_program dnf5-in-front
}

# Prints the names of the services that timers start for dnf5.
# Reads $root.
print_dnf5_services() {
  print_line 'dnf5-automatic dnf5-makecache'
  [ "$(readlink "$root/usr/bin/dnf")" != dnf5 ] || print_line 'dnf-automatic dnf-makecache'
}

# Prints the settings of the `actions` plugin. Before version 1.3 of the plugin, `goal_resolved` is a fatal error.
# Reads $HERE, $OURS, $SELF.
print_dnf5_actions() {
  print_line "# $OURS; $SELF --undo deletes it."
  if has_library libdnf5/plugins/actions.so goal_resolved; then
    print_line "repos_configured:::mode=json:$HERE/dnf5 configured${newline}goal_resolved:::mode=json:$HERE/dnf5 packages"
  else
    print_line "repos_configured:::mode=json:$HERE/dnf5"
  fi
  print_line "repos_loaded::::$HERE/dnf-cache --after-loading \${conf.cachedir} \${conf.cacheonly}
pre_transaction::::$HERE/dnf-cache --record-links \${conf.cachedir}"
}

# The fallback for dnf5 without the `actions` plugin. A wrapper passes the changed options on the command line, and
# timer services read them from a file in repos.override.d. That file is bind-mounted for those services only, and is
# empty for all other programs. A permanent override could not adapt to `--no-gpgchecks`, to a node that goes down, or
# to a software centre that upgrades to another $releasever.
# Reads $root, $work, $dry_run, $may_install, $has_dnf_proxy. Sets $without_actions to the files that only this
# fallback needs.
dnf5_without_actions() {
  if [ -n "$dry_run" ] && [ -n "$may_install" ] && [ -z "$root" ]; then
    record_addition 'package libdnf5-plugin-actions'
    queue_note "$DNF5_UPGRADE_NOTICE To prevent that, add --no-install."
  fi
  written_before=$(grep -c . "$work/files")
  [ -n "$has_dnf_proxy" ] || dnf5_wrappers
  overrides=/etc/dnf/repos.override.d/zz-imirror.repo
  stage_file $overrides 644 \
    print_line "# $OURS; $SELF --undo deletes it. For services, systemd mounts a generated file here."
  for name in $(print_dnf5_services); do stage_service_copy "$name" dnf5 $overrides "$HERE/dnf5-in-front --imirror="; done
  without_actions=$(sed -e "1,${written_before}d" -e 's/^dnf //' "$work/files")
}

# Tests each installed dnf hook, and reports which repositories a node serves.
# Reads $work, $microdnf, $packagekit. Sets $dnf5 and $real_directory, and $why if it fails.
dnf_check() {
  dnf5=/usr/bin/dnf5
  [ ! -e $dnf5 ] || has_library libdnf5/plugins/actions.so || dnf5_install_actions
  [ ! -e "$HERE/dnf5-no-proxy" ] || dnf5=$HERE/dnf5-in-front
  if [ "$dnf5" != /usr/bin/dnf5 ] && [ -e /usr/local/bin/dnf5 ]; then
    real_directory=/usr/bin
    find_paths >"$work/paths"
    report_path_order dnf5 /usr/local/bin
  fi
  : >"$work/repositories"
  for program in /usr/bin/dnf-3 "$dnf5"; do [ ! -e "$program" ] || dnf_check_program "$program" || return; done
  [ -z "$microdnf$packagekit" ] || dnf_check_program "$HERE/dnf-copies" || return
  sort -u "$work/repositories" >"$work/sorted"
  while read -r id result; do
    case ", $ready, :$result" in
      *', :comes from '*) record_cached "$id" ;;
      *", $id, "*'never sent to a node') queue_not_cached "[$id]: microdnf and PackageKit cannot use the node's login" ;;
      *) report_uncached_repository "$id" "$result" ;;
    esac
  done <"$work/sorted"
}

# Installs dnf5's `actions` plugin through imirror's dnf5 wrapper, so that this download already uses the node.
# Reads $work, $may_install, $without_actions. Sets $dnf5 to the wrapper if the plugin cannot be installed.
dnf5_install_actions() {
  print_line 'the options given to the setup script forbid installing packages' >"$work/dnf"
  [ -z "$may_install" ] || print_line "Installing a plugin for dnf5. $DNF5_UPGRADE_NOTICE"
  if [ -n "$may_install" ] &&
    "$HERE/dnf5-in-front" -y install libdnf5-plugin-actions >"$work/dnf" 2>&1 </dev/null; then
    queue_result 'dnf: installed libdnf5-plugin-actions, which dnf5 needs to run the imirror hook'
    record_addition 'package libdnf5-plugin-actions'
    stage_file $DNF5_ACTIONS 644 print_dnf5_actions
    # shellcheck disable=SC2086
    uninstall_files dnf $without_actions
  else
    dnf5=$HERE/dnf5-in-front
    dnf_error=$(grep -m 1 -e '^No match' -e '^>>>' "$work/dnf" || sed -n '$p' "$work/dnf")
    dnf_error="they need libdnf5-plugin-actions, which cannot be installed: $dnf_error"
    queue_not_cached "PackageKit, dnf5daemon and other programs that use libdnf5: $dnf_error"
    # dnf5 itself and its timers use the cache without the plugin.
    if has_service dnf5daemon-server || has_library packagekit-backend/libpk_backend_dnf5.so; then
      record_verdict incomplete "$skipped"
    fi
  fi
}

# Runs dnf once as a test. The hook reports whether each repository was served by a node.
# Reads $work. Sets $why if it fails.
dnf_check_program() { # PROGRAM
  dnf_error=''
  IMIRROR_CHECK=yes timeout 60 "$1" -q repolist >"$work/dnf" 2>&1 </dev/null
  case $? in
    0) ;;
    124) dnf_error='it did not finish within 60 seconds. Run the setup again when the machine is less busy' ;;
    *) dnf_error=$(sed -n '$p' "$work/dnf") ;;
  esac
  grep -q '^imirror: done' "$work/dnf" || {
    why="$1 did not run the imirror plugin${dnf_error:+: $dnf_error}"
    return 1
  }
  sed -n 's/^imirror: \([^ ]* .*\)/\1/p' "$work/dnf" >>"$work/repositories"
}

# Deletes the files that the hook has saved in dnf's cache directories, because they contain the node's address.
# Reads $root.
dnf_remove_results() {
  for cache in dnf libdnf5 yum; do for_each_file "$root/var/cache/$cache" 'imirror-*' dnf_remove_result; done
}

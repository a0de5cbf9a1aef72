# shellcheck shell=bash disable=SC2016,SC2154 # Scripts are expanded on the machines. tests/machines sets $run and $security.
# The assertions of tests/machines.

expect() { # DESCRIPTION ACTUAL EXPECTED
  [[ $2 = "$3" ]] || fail "$1: expected \`$3\`, found \`$2\`"
}

# Debian's SELinux policy denies these accesses of systemd's own services at every boot, also without imirror.
DENIALS_OF_THE_BASE_SYSTEM=(
  'scontext=\S+:systemd_networkd_t:\S+ tcontext=\S+:(tmpfs|mount_runtime|cgroup)_t:\S+ tclass=dir '
  'scontext=\S+:syslogd_t:\S+ tcontext=\S+:tmpfs_t:\S+ tclass=dir '
  'scontext=\S+:systemd_tmpfiles_t:\S+ tcontext=\S+:(user_home_dir|container_var_lib)_t:\S+ tclass=dir '
)

# Prints the denials of AppArmor, SELinux and seccomp since the boot. Without auditd, they are in the kernel's log.
denials() { # MACHINE
  on "$1" 'dmesg' | { grep -E 'apparmor="DENIED"|avc: +denied|type=(1326|1401) ' | grep -Ev "${DENIALS_OF_THE_BASE_SYSTEM[@]/#/--regexp=}" || true; }
}

check_no_denials() { # MACHINE
  local found
  found=$(denials "$1")
  expect "denials on $1" "$found" ''
}

# Provokes a denial, which proves that the security module is enforcing and that `denials` would report its objections.
check_denials_are_noticed() {
  check_no_denials x86
  case $security in
    apparmor) on x86 'echo "profile nothing {}" | apparmor_parser --add; ! aa-exec --profile nothing true' ;;
    selinux) on x86 '[ "$(getenforce)" = Enforcing ]; ! runcon system_u:system_r:syslogd_t:s0 true' ;;
  esac
  [[ -n $(denials x86) ]] || fail "a forbidden command caused no denial, so $security is not working"
  on x86 'dmesg --clear'
}

# Runs a script that downloads a file of the mirror and prints its path, and compares the bytes.
download() { # MACHINE MIRROR_PATH SCRIPT
  local checksum
  checksum=$(on "$1" "cd \"\$(mktemp -d)\"; chmod 777 .; file=\$($3); sha256sum <\"\$file\"; rm -r \"\$PWD\"")
  expect "the checksum of $2 on $1" "$checksum" "$(sha256sum <"mirror/$2")"
}

# Checks that a download costs the mirror nothing, at the latest when it is repeated.
check_cached() { # MACHINE MIRROR_PATH COMMAND...
  local attempt before
  for attempt in first second; do
    before=$(bytes_from_mirror "$2")
    "${@:3}" "$1" "$2"
    (($(bytes_from_mirror "$2") > before)) || return 0
  done
  fail "the $attempt download of $2 on $1 bypassed the cache"
}

download_with_apt() { # MACHINE MIRROR_PATH
  local file=${2##*/}
  download "$1" "$2" "apt-get -q download ${file%%_*} >&2 && echo $file"
}

download_with_dnf() { # MACHINE MIRROR_PATH
  download "$1" "$2" "dnf -y --refresh --repo test install --downloadonly --destdir . small >&2 && echo ${2##*/}"
}

# Pulls into an empty repository from the remote that the setup has changed.
download_with_ostree() { # MACHINE
  download "$1" ../scratch/small/usr/share/test/small 'ostree --repo=. init --mode=archive; cat /etc/ostree/remotes.d/test.conf >>config
    ostree --repo=. pull test test >&2 && ostree --repo=. cat test:test /share/test/small >small && echo small'
}

check_apt_is_cached() { # MACHINE PACKAGE
  on "$1" 'apt-get -q --error-on=any update'
  check_cached "$1" "debian/pool/$2_1_all.deb" download_with_apt
}

# Checks that apt, dnf and, through the local proxy, OSTree get their files from the node.
check_downloads() {
  check_apt_is_cached x86 small
  check_cached x86 rpm/noarch/small-1-1.noarch.rpm download_with_dnf
  check_cached x86 "$(cd mirror && echo ostree/objects/*/*.filez)" download_with_ostree
}

# Prints a number that grows whenever the mirror sends one of the files that `check_downloads` requests.
bytes_of_checked_downloads() {
  awk '$1 ~ /(\/small[^\/]*|\.filez)$/ && $3 == 200 { sum += $2 } END { print sum + 0 }' mirror.log
}

# Runs a command, and checks that the node still has every file afterwards.
check_cache_survives() { # COMMAND...
  local before
  before=$(bytes_of_checked_downloads)
  "$@"
  check_downloads
  expect "the bytes from the mirror after $1" "$(bytes_of_checked_downloads)" "$before"
}

# Checks the labels of imirror's files. Fedora's policy lets a service use the network if its binary is labelled bin_t or
# usr_t, but not if it is labelled lib_t. Debian's policy would allow all three, so only the label reveals that fault.
check_selinux_labels() {
  [[ $security = selinux ]] || return 0
  local wrong
  wrong=$(on x86 'find /etc /usr/{bin,sbin,lib,libexec,local} /var/{lib,cache} -path "*imirror*" -print0 | xargs -0 restorecon -nvi')
  expect 'files with a wrong label' "$wrong" ''
  on x86 'for unit in imirror imirror-proxy; do
      ls -ZL "/proc/$(systemctl show -P MainPID $unit)/exe" | grep -E ":(bin|usr)_t:"
    done'
}

# Checks from the LAN that a machine refuses connections to a TCP port.
check_port_is_closed() { # MACHINE PORT
  local error
  ! error=$(LC_ALL=C bash -c ": </dev/tcp/${ADDRESSES[$1]}/$2" 2>&1) || fail "port $2 of $1 is open to the LAN"
  [[ $error = *'Connection refused'* ]] || fail "cannot test port $2 of $1: $error"
}

check_nothing_is_left() {
  local found
  # The definitions of the release's repository and their cached metadata belong to the administrator.
  found=$(on x86 'find /etc /usr /var /run -xdev \( -path /var/lib/apt -o -path /var/cache/apt -o -path /var/cache/dnf \) -prune -o \
      -name "*imirror*" ! -name imirror.sources ! -name imirror.asc ! -name imirror.repo -print
    grep -l imirror /etc/{passwd,group,ostree/remotes.d/*} || true
    systemctl list-units --no-legend --state=active,failed "imirror*"')
  expect 'leftovers' "$found" ''
  on x86 'apt-get -q --error-on=any update'
  download_with_apt x86 debian/pool/small_1_all.deb
  download_with_ostree x86
}

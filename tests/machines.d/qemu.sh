# shellcheck shell=bash disable=SC2154 # tests/machines sets $cache, $run and $security; network.sh sets $release_host.
# Starts, stops and controls the virtual machines `x86` and `arm`. The working directory is $run. The state is kept in
# files, because each stage runs in a subshell.

# How long anything may take before the test gives up, in seconds. Emulation on a busy machine is very slow.
TIMEOUT=900

# These units have nothing to do with imirror. Under emulation, each of them adds seconds to every boot.
MASKED_UNITS=(getty.target {apt-daily,apt-daily-upgrade,dpkg-db-backup,e2scrub_all,fstrim,systemd-tmpfiles-clean}.timer
  {dev-{hugepages,mqueue},sys-kernel-{config,debug,tracing},sys-fs-fuse-connections}.mount
  {e2scrub_reap,modprobe@{configfs,drm,efi_pstore,fuse},systemd-{binfmt,logind,network-generator,networkd-wait-online,pstore}}.service)
KERNEL_OPTIONS="root=/dev/vda ro quiet mitigations=off init_on_alloc=0 cryptomgr.notests log_buf_len=4M systemd.ssh_auto=no \
  ${MASKED_UNITS[*]/#/systemd.mask=}"

connect() { # MACHINE SSH_ARGUMENT...
  ssh -F /dev/null -i "$cache/tools/ssh-key" -o IdentitiesOnly=yes -o BatchMode=yes -o LogLevel=error -o StrictHostKeyChecking=no \
    -o UserKnownHostsFile=/dev/null -o ConnectTimeout=30 -o ServerAliveInterval=120 -o KexAlgorithms=curve25519-sha256 \
    -o ControlMaster=auto -o "ControlPath=$1.ssh" -o ControlPersist=yes "root@${ADDRESSES[$1]}" "${@:2}"
}

# Runs a script as root on a machine, and fails if any of its commands fails.
on() { # MACHINE SCRIPT
  echo "$1# $2" >&2
  connect "$1" "DEBIAN_FRONTEND=noninteractive timeout $TIMEOUT bash -euo pipefail -c ${2@Q}" </dev/null
}

wait_until() { # DESCRIPTION COMMAND...
  local deadline=$((SECONDS + TIMEOUT))
  until "${@:2}"; do
    ((SECONDS < deadline)) || fail "gave up waiting until $1"
    sleep 1
  done
}

is_running() { # MACHINE
  local pid
  pid=$(cat "$1.pid" 2>/dev/null) && grep -qsF "$1.qcow2" "/proc/$pid/cmdline"
}

is_off() { # MACHINE
  ! is_running "$1"
}

accepts_logins() { # MACHINE
  is_running "$1" || fail "the machine $1 has stopped; see $run/$1.console"
  connect "$1" true </dev/null &>/dev/null
}

# Boots a machine from its disk, and waits until systemd has started all services.
power_on() { # MACHINE
  local qemu options
  case $1 in
    x86) qemu=(qemu-system-x86_64 -cpu Nehalem) options="console=ttyS0 security=$security" ;;
    arm) qemu=(qemu-system-aarch64 -machine virt -cpu cortex-a76) options=console=ttyAMA0 ;;
  esac
  rm -f "$1.ssh"
  # Software emulation works everywhere, including inside a virtual machine. With -icount, a busy machine's clock advances
  # one nanosecond per instruction, so no timeout in that machine depends on the speed or load of this one.
  tool "${qemu[@]}" -accel tcg -icount shift=0 -m 1024 -L "$cache/tools/tree/usr/share/qemu" -L "$cache/tools/tree/usr/share/seabios" \
    -nodefaults -display none -no-reboot -daemonize -pidfile "$1.pid" \
    -chardev "file,id=console,path=$1.console,append=on" -serial chardev:console -kernel "$cache/$1/kernel" -initrd "$cache/$1/initrd" \
    -append "$KERNEL_OPTIONS systemd.hostname=$1 $options" \
    -drive "file=$1.qcow2,if=virtio" -device virtio-rng-pci \
    -netdev "tap,id=lan,ifname=$1,script=no,downscript=no" -device "virtio-net-pci,netdev=lan,romfile=,mac=52:54:00:00:00:${ADDRESSES[$1]##*.}"
  wait_until "$1 accepts logins" accepts_logins "$1"
  on "$1" 'systemctl is-system-running --wait || { systemctl --failed; false; }'
}

# Kills QEMU, so that the machine loses everything that it has not written to its disk.
cut_power() { # MACHINE
  local pid
  if is_running "$1"; then
    pid=$(<"$1.pid")
    kill -KILL "$pid"
    # `is_off` would succeed too early, because a dying process loses its command line before it unlocks the disk image.
    wait_until "$1 is off" test ! -e "/proc/$pid"
  fi
  [[ ! -e $1.ssh ]] || connect "$1" -O exit 2>/dev/null || true
}

reboot_cleanly() { # MACHINE
  on "$1" 'systemctl reboot' || true
  wait_until "$1 has shut down" is_off "$1"
  cut_power "$1"
  power_on "$1"
}

# Boots a machine from a new copy of its image, and points its package managers at the mirror.
boot_fresh() { # MACHINE
  cut_power "$1"
  tool qemu-img create -q -f qcow2 -F raw -b "$cache/$1/disk" "$1.qcow2"
  power_on "$1"
  on "$1" "printf '127.0.0.1 localhost $1\n$MIRROR_ADDRESS mirror.test $release_host\n' >/etc/hosts
    mkdir -p /etc/{ssl/certs,apt/trusted.gpg.d}
    echo '$(<scratch/tls.crt)' >>/etc/ssl/certs/ca-certificates.crt
    echo '$(<mirror/key.asc)' >/etc/apt/trusted.gpg.d/mirror.asc
    echo 'deb https://mirror.test/debian test main' >/etc/apt/sources.list"
}

# Boots the x86-64 machine, unless it is already running with the right security module.
require_x86_machine() {
  ! is_running x86 || [[ $(<x86.security) != "$security" ]] || return 0
  echo "$security" >x86.security
  boot_fresh x86
  on x86 "mkdir -p /etc/{yum.repos.d,dnf/vars,ostree/remotes.d}
    echo 1 >/etc/dnf/vars/releasever
    printf '[test]\nname=test\nbaseurl=http://mirror.test/rpm\ngpgcheck=0\n' >/etc/yum.repos.d/test.repo
    printf '[remote \"test\"]\nurl=https://mirror.test/ostree\ngpg-verify=false\n' >/etc/ostree/remotes.d/test.conf
    sync"
  check_denials_are_noticed
}

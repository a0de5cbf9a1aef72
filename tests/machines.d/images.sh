# shellcheck shell=bash disable=SC2154 # tests/machines sets $cache and $source.
# Builds what tests/machines keeps between runs: QEMU, the disk images and the packages of the previous release.

SUITE=trixie

# Runs `BUILDER DIRECTORY ARGUMENT...` unless an earlier run has completed the directory $cache/NAME.
build_once() { # NAME BUILDER ARGUMENT...
  [[ ! -e $cache/$1/complete ]] || return 0
  echo "Building $cache/$1"
  rm -rf --one-file-system "${cache:?}/$1"
  mkdir -p "$cache/$1"
  "$2" "$cache/$1" "${@:3}"
  touch "$cache/$1/complete"
}

# Runs mmdebstrap with this machine's Debian archive, which may be some weeks old.
bootstrap() { # ROOT OPTION...
  local archive
  # shellcheck disable=SC2016 # apt expands this variable, not the shell.
  archive=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' 'Identifier: Packages' | sed -n 1p)
  [[ -n $archive ]] || fail 'apt has no Debian archive. Run apt-get update on a Debian machine.'
  mmdebstrap --quiet --mode=root --aptopt='Acquire::Check-Valid-Until "false"' "${@:2}" "$SUITE" "$1" "$archive"
}

# QEMU is unpacked instead of installed, so that every run uses the same version and this machine stays unchanged.
build_tools() { # DIRECTORY
  bootstrap "$1/tree" --variant=extract --include=qemu-system-x86,qemu-system-arm,qemu-utils,kmod,cpio
  ssh-keygen -q -t ed25519 -N '' -C test -f "$1/ssh-key"
}

# Runs a program from `build_tools` with the libraries that were unpacked with it.
tool() { # NAME ARGUMENT...
  local root=$cache/tools/tree program=$1
  local libraries=$root/usr/lib/x86_64-linux-gnu
  [[ $1 != depmod && $1 != modprobe ]] || program=kmod
  QEMU_MODULE_DIR=$libraries/qemu "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" --argv0 "$1" "$root/usr/bin/$program" "${@:2}"
}

# Gives a system its address and root's SSH key, and removes the settings that it has inherited from this machine.
configure_system() { # ROOT ADDRESS
  rm -f "$1"/etc/apt/{sources.list,apt.conf.d/99mmdebstrap} "$1"/etc/{hostname,resolv.conf,dpkg/dpkg.cfg.d/99mmdebstrap}
  : >"$1/etc/resolv.conf"
  echo '/dev/vda / ext4 defaults 0 1' >"$1/etc/fstab"
  mkdir -p "$1/etc/systemd/network"
  printf '[Match]\nType=ether\n[Network]\nAddress=%s/24\n' "$2" >"$1/etc/systemd/network/lan.network"
  # The kernel would otherwise drop denials from its log when there are many.
  echo 'kernel.printk_ratelimit = 0' >"$1/usr/lib/sysctl.d/90-log-all-denials.conf"
  systemctl --quiet --root "$1" enable systemd-networkd
  install -d -m 0700 "$1/root/.ssh"
  install -m 0600 "$cache/tools/ssh-key.pub" "$1/root/.ssh/authorized_keys"
}

# Turns DIRECTORY/tree into the files `kernel` and `disk`.
pack_image() { # DIRECTORY
  cp "$1"/tree/boot/vmlinuz-* "$1/kernel"
  mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$1/tree" "$1/disk" 4G >/dev/null
  rm -rf --one-file-system "$1/tree"
}

# Builds Debian with both AppArmor and SELinux. A kernel option selects one of them.
build_x86_image() { # DIRECTORY
  local root=$1/tree
  # A short list of modules makes the initramfs quick to unpack.
  # shellcheck disable=SC2016 # mmdebstrap passes the root directory as $1.
  bootstrap "$root" --variant=apt --include='linux-image-cloud-amd64 initramfs-tools zstd systemd-sysv udev dbus e2fsprogs iproute2
    procps openssh-server sudo curl ca-certificates dnf rpm ostree podman crun apparmor selinux-basics selinux-policy-default' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    --setup-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"
      printf "MODULES=list\nFSTYPE=ext4\nRESUME=none\n" >"$1/etc/initramfs-tools/conf.d/small"
      printf "virtio_pci\nvirtio_blk\next4\n" >"$1/etc/initramfs-tools/modules"'
  configure_system "$root" "${ADDRESSES[x86]}"
  sed -i 's/^SELINUX=.*/SELINUX=enforcing/' "$root/etc/selinux/config"
  make_rpm_scriptlets_work "$root"
  make_podman_builds_work "$root"
  chroot "$root" setfiles -F -m /etc/selinux/default/contexts/files/file_contexts /
  cp "$root"/boot/initrd.img-* "$1/initrd"
  pack_image "$1"
}

# Debian is not set up to install RPM packages. Its SELinux policy lacks the domain in which rpm runs scriptlets, so every
# scriptlet would fail, and its rpm has the optional plugin `unshare`, which denies scriptlets the network.
make_rpm_scriptlets_work() { # ROOT
  echo '(typealias rpm_script_t) (typealiasactual rpm_script_t unconfined_t)' >"$1/tmp/rpm_script.cil"
  chroot "$1" semodule --noreload --install /tmp/rpm_script.cil
  rm "$1/tmp/rpm_script.cil"
  mkdir -p "$1/etc/rpm"
  echo '%__transaction_unshare %{nil}' >"$1/etc/rpm/macros.transaction_unshare"
}

# Debian's SELinux policy does not let root's shell start a build step, or apt run in one. The step stays confined.
make_podman_builds_work() { # ROOT
  cat >"$1/tmp/builds.cil" <<END
(allow unconfined_t self (fifo_file (relabelfrom)))
(allow unconfined_t container_t (process (transition)))
(allow unconfined_t container_t (process2 (nnp_transition nosuid_transition)))
(allow container_t unconfined_t (fd (use)))
(allow container_t self (capability (chown dac_override fowner fsetid setgid setuid)))
END
  chroot "$1" semodule --noreload --install /tmp/builds.cil
  rm "$1/tmp/builds.cil"
}

# Builds Debian for 64-bit ARM with 16 KiB pages, as on a Raspberry Pi 5. The installation scripts of its packages cannot
# run on this machine, so this function does the little of their work that the test needs.
build_arm_image() { # DIRECTORY
  local root=$1/tree package
  bootstrap "$root" --variant=extract --architectures=arm64 --skip=essential/unlink,cleanup/apt --include='base-files base-passwd bash dash
    coreutils util-linux mount sed grep findutils diffutils gzip tar perl-base libc-bin mawk apt dpkg adduser init-system-helpers
    systemd-sysv udev dbus iproute2 openssh-server curl ca-certificates busybox-static linux-image-arm64-16k'
  mkdir -p "$root"/var/lib/dpkg/{info,updates}
  for package in "$root"/var/cache/apt/archives/*.deb; do
    dpkg-deb --field "$package" && printf 'Status: install ok installed\n\n'
    touch "$root/var/lib/dpkg/info/$(dpkg-deb --field "$package" Package).list"
    rm "$package"
  done >"$root/var/lib/dpkg/status"
  rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*.bin
  cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
  cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
  cp "$root/usr/share/libc-bin/nsswitch.conf" "$root/etc/"
  echo 'sshd:*:100:65534::/run/sshd:/usr/sbin/nologin' >>"$root/etc/passwd"
  ln -s mawk "$root/usr/bin/awk"
  touch "$root"/etc/{machine-id,ssh/sshd_config}
  ssh-keygen -q -t ed25519 -N '' -f "$root/etc/ssh/ssh_host_ed25519_key"
  configure_system "$root" "${ADDRESSES[arm]}"
  SYSTEMCTL_SKIP_SYSV=1 systemctl --quiet --root "$root" enable ssh.service
  build_arm_initramfs "$root" "$1/initramfs" >"$1/initrd"
  pack_image "$1"
}

# Prints an initramfs that only loads the drivers for the disk.
build_arm_initramfs() { # ROOT SCRATCH_DIRECTORY
  local version module name
  version=$(ls "$1/usr/lib/modules")
  tool depmod -b "$1" "$version"
  mkdir -p "$2"/{dev,new}
  cp "$1/usr/bin/busybox" "$2/"
  {
    echo '#!/busybox sh'
    tool modprobe -d "$1" -S "$version" --show-depends -a virtio_pci virtio_blk crc32c_generic ext4 |
      awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
      name=$(basename "$module" .xz)
      xz -dcf "$module" >"$2/$name"
      echo "/busybox insmod /$name"
    done
    echo '/busybox mount -t devtmpfs dev /dev && /busybox mount -t ext4 /dev/vda /new && exec /busybox switch_root /new /sbin/init'
  } >"$2/init"
  chmod +x "$2/init"
  (cd "$2" && find . | tool cpio --quiet -o -H newc)
  rm -r "$2"
}

# Builds the node package of an earlier commit with that commit's own script. Without BINARY, it compiles the commit too.
build_previous_release() { # DIRECTORY COMMIT [BINARY]
  local binary
  binary=${3:-$("$source/tests/build-release" "$2")}
  mkdir "$1/source"
  git -C "$source" archive "$2" | tar -x -C "$1/source"
  "$1/source/deploy/packages" --binary "$binary" --fast --only imirror --out "$1" deb >/dev/null
  rm -r "$1/source"
}

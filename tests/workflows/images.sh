# shellcheck shell=bash
# Builds a local image for each tool of tests/real-mirrors, and the base of the node's image. As in a distribution's image,
# each has one package manager.

# Adds the libraries that a program of the system at ROOT needs to the next image.
add_libraries() { # ROOT PROGRAM
  mkdir -p layer
  chroot "$1" ldd "$2" | grep -o '/[^ ]*' | sed -E 's,^/(usr/)?,usr/,' | tar -ch -C "$1" -T - | tar -x -C layer
}

add_busybox() {
  add_libraries / /bin/busybox
  add_file usr/bin/busybox </bin/busybox
  for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "layer/usr/bin/$applet"; done
  ln -s usr/{bin,lib,lib64} layer
  mkdir layer/tmp
}

# Adds sudo to the next image. Its libraries go where they do not hide those of the image. The build must
# set the setuid bit, which `COPY` drops.
add_sudo() { # TARGET_DIRECTORY SECURE_PATH
  install -D "$1/sudo/usr/bin/sudo" layer/usr/bin/sudo
  install -D -t layer/usr/libexec/sudo "$1"/sudo/usr/libexec/sudo/{sudoers.so,libsudo_util.so.0} /usr/lib/*/security/pam_permit.so
  ldd layer/usr/{bin/sudo,libexec/sudo/sudoers.so} | grep -o '=> /[^ ]*' | grep -v -e /libc.so -e libsudo | cut -c 4- |
    sort -u | xargs install -t layer/usr/lib -D
  printf '%s required /usr/libexec/sudo/pam_permit.so\n' auth account session | add_file etc/pam.d/sudo
  printf 'Defaults !fqdn, secure_path=%s\n@includedir /etc/sudoers.d\n' "$2" | add_file etc/sudoers
}

# Adds BusyBox's wget without the option -T, which crashes Debian's build. Alpine's build supports it.
add_wget() {
  add_file usr/bin/wget <<'END'
#!/bin/sh
for word; do
  shift
  [ "$word" = -T ] || [ "$previous" = -T ] || set -- "$@" "$word"
  previous=$word
done
exec busybox wget "$@"
END
}

# Writes standard input to a file of the next image.
add_file() { # PATH
  install -D /dev/stdin "layer/$1"
}

# Builds the image NAME from BASE and the added files.
build_image() { # NAME BASE [COMMAND]
  mkdir -p layer
  printf 'FROM %s\nCOPY . /\n%s\n' "$2" "${3:+RUN $3}" | podman build --layers=false --tag "$1" --file - layer
  rm -r layer
}

add_trust() {
  add_file etc/ssl/certs/ca-certificates.crt <ca.pem
  cp key.asc layer
}

# Imports the files of a system, without those that no test needs.
import_system() { # NAME TAR_ARGUMENT…
  tar -cf system.tar --exclude={doc,man,locale,info,zoneinfo,gconv,systemd,local.conf} "${@:2}"
  podman import --change ENV=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin system.tar "$1"
  rm system.tar
}

build_images() { # TARGET_DIRECTORY
  local system=$1/todays-system repository="[lab]\ngpgcheck=1\ngpgkey=file:///key.asc\n"
  import_system system -C "$system" --exclude=./{'dev/*',etc/{apt,dnf,zypp,pacman.conf}} .
  add_trust
  add_sudo "$1" /usr/local/bin:/usr/sbin:/usr/bin
  build_image base system 'chmod u+s /usr/bin/sudo'

  # Like Debian's image, this one has no curl, and uses plain HTTP.
  echo "deb [arch=all signed-by=/key.asc] http://${MIRROR#*//}/apt stable main" | add_file etc/apt/sources.list
  mkdir layer/etc/apt/{apt.conf,preferences}.d
  add_wget
  build_image apt base 'rm /usr/bin/curl'

  printf '%b' "${repository}metalink=$MIRROR/metalink\n" | add_file etc/yum.repos.d/lab.repo
  echo 1 | add_file etc/dnf/vars/releasever
  cp -r layer dnf-layer
  cp -r "$system/etc/dnf" layer/etc
  build_image dnf5 base 'rm /etc/dnf/libdnf5-plugins/local.conf; ln -s dnf5 /usr/bin/dnf'

  # Only this machine has dnf 4.
  apt-cache depends --recurse --installed --important dnf rpm base-files coreutils curl dash findutils grep mawk sed | grep '^[a-z]' |
    { xargs dpkg --listfiles || true; echo /etc/passwd; } | sed -En 's,^/(s?bin|lib|lib64)/,/usr&,; s,^/([^.]),\1,p' | sort -u >files
  import_system dnf4-system -C / --exclude={perl,perl5,'perl-*'} --no-recursion --ignore-failed-read -T "$PWD/files"
  mv dnf-layer layer
  add_trust
  # As on RHEL, sudo searches nothing under /usr/local.
  add_sudo "$1" /usr/sbin:/usr/bin
  build_image dnf4 dnf4-system 'ln -s mawk /usr/bin/awk; chmod u+s /usr/bin/sudo'

  printf '%b' "${repository}baseurl=$MIRROR/suse/x86_64\n" | add_file etc/zypp/repos.d/lab.repo
  build_image zypper base 'rm /usr/bin/find'

  printf '[options]\nArchitecture = auto\nSigLevel = Required DatabaseOptional\n[lab]\nServer = %s\n' "$MIRROR/pacman" |
    add_file etc/pacman.conf
  gpg --export | add_file etc/pacman.d/gnupg/pubring.gpg
  add_file etc/pacman.d/gnupg/trustdb.gpg <~/.gnupg/trustdb.gpg
  build_image pacman base

  mkdir -p layer/usr/lib/python3/dist-packages
  cp -r "$("$1/language-tools/bin/python" -c 'import pip; print(*pip.__path__)')" layer/usr/lib/python3/dist-packages
  # pip and imirror both read the default index from this file.
  sed -i -E '/^PyPI = /,/\)/s,[a-z.]+\.org,index.example.org,g' layer/usr/lib/python3/dist-packages/pip/_internal/models/index.py
  add_file usr/lib/python3/dist-packages/pip/_vendor/certifi/cacert.pem <ca.pem
  printf '#!/bin/sh\nexec python3 -m pip "$@"\n' | add_file usr/bin/pip
  build_image pip base 'pip download --no-index six || true # compiles the modules'

  add_libraries "$1/build-host" /usr/bin/skopeo
  add_file usr/bin/skopeo <"$1/build-host/usr/bin/skopeo"
  add_file etc/containers/policy.json <"$1/build-host/etc/containers/policy.json"
  build_image skopeo base

  # Debian has no apk. This image has only BusyBox and a script that imitates apk. As on Alpine, imirror cannot run in it.
  add_busybox
  add_sudo "$1" /usr/local/bin:/usr/sbin:/usr/bin
  add_wget
  echo PATH=/usr/local/bin:/usr/sbin:/usr/bin | add_file etc/profile
  echo root:x:0:0::/:/bin/sh | add_file etc/passwd
  echo 'PRETTY_NAME=BusyBox' | add_file etc/os-release
  echo "http://${MIRROR#*//}/apk" | add_file etc/apk/repositories
  add_file usr/sbin/apk <<'END'
#!/bin/sh -e
list=/etc/apk/repositories
[ "$1" != --repositories-file ] || { list=$2 && shift 2; }
url=$(grep -v '^#' "$list")/x86_64
case $1 in
  --version) echo 'apk-tools 0.0' ;;
  --print-arch) echo x86_64 ;;
  update) wget -U libfetch/2.0 -O /dev/null "$url/APKINDEX.tar.gz" ;;
  fetch) wget -U libfetch/2.0 "$url/$2-1-r0.apk" "$url/$3-1-r0.apk" ;;
esac
END
  build_image apk scratch 'chmod u+s /usr/bin/sudo; chmod 1777 /tmp'
}

# The end-to-end tests build the node's image on a real Debian. This stand-in has only enough to run the binary, and has
# this machine's programs for both architectures, so that the build needs no emulator.
build_node_base() { # BINARY
  add_busybox
  add_libraries / "$1"
  add_libraries / /usr/bin/install
  add_file usr/bin/install </usr/bin/install
  echo '#!/bin/sh' | add_file usr/bin/apt-get
  printf '#!/bin/sh\necho imirror:x:3142:3142::/: >/etc/passwd; echo imirror:x:3142: >/etc/group\n' | add_file usr/bin/useradd
  podman manifest create debian:bookworm-slim
  for architecture in amd64 arm64; do
    echo $architecture | add_file etc/architecture
    tar -c -C layer . | podman import --arch $architecture - debian-$architecture
    podman manifest add debian:bookworm-slim containers-storage:localhost/debian-$architecture
  done
  rm -r layer
}

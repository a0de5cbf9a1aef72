#!/bin/sh
# The steps of tests/real-mirrors that run in a container. Minimal images have little more than a shell and coreutils.
#
# Usage: client.sh describe|download TOOL
#        client.sh prepare TOOL USER
#
# $NODE and $LOCAL_PROXY are the addresses of the node and the local proxy. The control has neither.
set -eu

# Every distribution has these two small packages, and no base image includes them.
PACKAGES='bc tree'

# Adds what an installed system has and an image lacks: sudo, a downloader, and a user who may use sudo.
prepare() { # TOOL USER
  missing=''
  command -v sudo || missing=sudo
  command -v curl || command -v wget || missing="$missing wget"
  # shellcheck disable=SC2086
  [ -z "$missing" ] || install_packages "$1" $missing
  echo "$2:*:4242:4242::/tmp:/bin/sh" >>/etc/passwd
  mkdir -p /etc/sudoers.d
  printf '%s\n' "$2 ALL=(ALL) NOPASSWD: ALL" 'Defaults env_keep += "NODE http_proxy https_proxy no_proxy"' >"/etc/sudoers.d/$2"
  chmod 440 "/etc/sudoers.d/$2"
}

# Installs packages, and deletes the metadata, so that the test has to download it again.
install_packages() { # TOOL PACKAGE…
  tool=$1
  shift
  case $tool in
    apt) apt-get update && apt-get install --yes "$@" && rm -r /var/lib/apt/lists/* ;;
    dnf) dnf install --assumeyes "$@" && dnf clean all ;;
    zypper) zypper --non-interactive --gpg-auto-import-keys install "$@" && zypper clean --all ;;
    pacman) pacman --sync --refresh --noconfirm "$@" && rm -r /var/lib/pacman/sync ;;
    apk) apk add --no-cache "$@" ;;
  esac
}

# Prints the system's name and the tool's version.
describe() { # TOOL
  # shellcheck source=/dev/null
  . /etc/os-release
  echo "$PRETTY_NAME"
  echo "$1 $("$1" --version | grep -o '[0-9][0-9]*\.[0-9.]*' | head -n 1)"
}

# Downloads files, and prints the SHA-256, the size and the name of each.
download() { # TOOL
  cd "$(mktemp -d)"
  # shellcheck disable=SC2086
  case $1 in
    apt)
      apt-get update --error-on=any
      apt-get install --yes --download-only $PACKAGES
      copy_packages '/var/cache/apt/archives' '_*.deb'
      ;;
    dnf)
      dnf install --assumeyes --downloadonly $PACKAGES
      copy_packages '/var/cache/*dnf*/*/packages' '-[0-9]*.rpm'
      ;;
    zypper)
      zypper --non-interactive --gpg-auto-import-keys install --download-only $PACKAGES
      copy_packages '/var/cache/zypp/packages' '-[0-9]*.rpm'
      ;;
    pacman)
      pacman --sync --refresh --downloadonly --noconfirm $PACKAGES
      copy_packages '/var/cache/pacman/pkg' '-[0-9]*.pkg.tar.zst'
      ;;
    apk)
      apk update
      apk fetch $PACKAGES
      ;;
    pip)
      ${NODE:+/check/binary client exec --verbose --site $NODE} pip download --no-deps --only-binary :all: six
      ;;
    skopeo)
      mkdir -p /etc/containers/registries.conf.d
      # The setup needs systemd for this tool, so this is a copy of the setting that the setup would write.
      [ -z "${LOCAL_PROXY:-}" ] || printf '[[registry]]\nlocation = "%s"\n[[registry.mirror]]\nlocation = "%s"\ninsecure = true\n' \
        docker.io "$LOCAL_PROXY/docker.io" >/etc/containers/registries.conf.d/50-imirror.conf
      skopeo copy docker://docker.io/library/busybox:latest dir:.
      rm version manifest.json
      ;;
  esac >&2
  for file in *; do
    checksum=$(sha256sum <"$file")
    echo "${checksum%% *} $(wc -c <"$file") $file"
  done
}

# Copies each package from a package manager's cache to the current directory. Both arguments can contain wildcards.
copy_packages() { # DIRECTORY SUFFIX
  for package in $PACKAGES; do
    for directory in $1; do copy_matching_files "$directory" "$package$2"; done
    # shellcheck disable=SC2086
    ls $package$2 || { echo "$1 has no file $package$2" && exit 1; }
  done
}

# Searches at any depth, because zypper's cache has the layout of the repository. Some images lack `find`.
copy_matching_files() { # DIRECTORY PATTERN
  # shellcheck disable=SC2231
  for file in "$1"/$2; do [ ! -f "$file" ] || cp "$file" .; done
  for child in "$1"/*; do [ ! -d "$child" ] || copy_matching_files "$child" "$2"; done
}

"$@"

# shellcheck shell=bash
# Fills ./served with a repository for each tool of tests/real-mirrors, and serves it. The package managers check the
# signatures, because imirror does not cache an unsigned HTTPS repository.

SERVER_ADDRESS=192.0.2.1
SERVER_NAMES=({mirror,index,github}.example.org registry-1.docker.io ghcr.io)
MIRROR=https://mirror.example.org
PAYLOADS=(bc tree)

sha256() { # FILE
  sha256sum <"$1" | cut -c -64
}

# The packages differ in size, because that is how tests/real-mirrors finds them in the node's log.
write_payloads() {
  for name in "${PAYLOADS[@]}"; do head -c $((10000 * ${#name})) /dev/urandom | install -D /dev/stdin "payload/$name/$name-data"; done
}

publish_apt() {
  mkdir -p served/apt/{pool,dists/stable/main/binary-all}
  for name in "${PAYLOADS[@]}"; do
    cp -r "payload/$name" deb && mkdir deb/DEBIAN
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: nobody\nDescription: test\n' "$name" >deb/DEBIAN/control
    dpkg-deb --build deb served/apt/pool && rm -r deb
  done
  (cd served/apt && apt-ftparchive packages pool >dists/stable/main/binary-all/Packages)
  apt-ftparchive -o APT::FTPArchive::Release::Suite=stable release served/apt/dists/stable |
    gpg --clearsign >InRelease
  mv InRelease served/apt/dists/stable
}

publish_rpm() {
  local repomd=served/rpm/repodata/repomd.xml
  for name in "${PAYLOADS[@]}"; do
    printf 'Name: %s\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n%%description\n%%files\n/*\n' "$name" >spec
    cp -r "payload/$name" rpm
    rpmbuild -bb --buildroot "$PWD/rpm" --define "_topdir $PWD/rpmbuild" --define "_rpmdir $PWD/served/rpm" spec
  done
  rpmsign --define '__gpg /usr/bin/gpg' --define '_gpg_name test@example.org' --addsign served/rpm/noarch/*
  createrepo_c served/rpm
  gpg --armor --detach-sign $repomd
  cat >served/metalink <<END
<?xml version="1.0" encoding="utf-8"?>
<metalink version="3.0" xmlns="http://www.metalinker.org/"><files><file name="repomd.xml"><size>$(wc -c <$repomd)</size>
<verification><hash type="sha256">$(sha256 $repomd)</hash></verification>
<resources><url protocol="https" type="https">$MIRROR/rpm/repodata/repomd.xml</url></resources></file></files></metalink>
END
}

# Like openSUSE Leap 16, this repository has metadata for each architecture, whose locations begin with `../`.
publish_suse() {
  mkdir -p served/suse/x86_64
  cp -r served/rpm/noarch served/suse
  createrepo_c --location-prefix ../ --outputdir served/suse/x86_64 served/suse
  gpg --armor --detach-sign served/suse/x86_64/repodata/repomd.xml
}

publish_pacman() {
  local package
  mkdir served/pacman
  for name in "${PAYLOADS[@]}"; do
    package=served/pacman/$name-1-1-any.pkg.tar.zst
    printf 'pkgname = %s\npkgver = 1-1\narch = any\n' "$name" >.PKGINFO
    bsdtar --zstd -cf "$package" .PKGINFO -C "payload/$name" "$name-data"
    gpg --detach-sign "$package"
    mkdir "$name-1-1"
    printf '%%%s%%\n%s\n\n' FILENAME "${package##*/}" NAME "$name" VERSION 1-1 ARCH any CSIZE "$(wc -c <"$package")" \
      SHA256SUM "$(sha256 "$package")" >"$name-1-1/desc"
  done
  tar -czf served/pacman/lab.db "${PAYLOADS[@]/%/-1-1}"
}

publish_apk() {
  mkdir -p served/apk/x86_64
  for name in "${PAYLOADS[@]}"; do
    tar -czf "served/apk/x86_64/$name-1-r0.apk" -C "payload/$name" .
    printf 'P:%s\nV:1-r0\nA:x86_64\nS:%s\n\n' "$name" "$(wc -c <"served/apk/x86_64/$name-1-r0.apk")"
  done >APKINDEX
  tar -czf served/apk/x86_64/APKINDEX.tar.gz APKINDEX
}

publish_wheel() {
  local wheel=six-1-py3-none-any.whl
  mkdir -p served/simple/six six-1.dist-info
  printf 'Metadata-Version: 2.1\nName: six\nVersion: 1\n' >six-1.dist-info/METADATA
  printf 'Wheel-Version: 1.0\nTag: py3-none-any\n' >six-1.dist-info/WHEEL
  bsdtar --format zip -cf served/$wheel six-1.dist-info
  echo "<!DOCTYPE html><a href=\"/$wheel#sha256=$(sha256 served/$wheel)\">$wheel</a>" >served/simple/six/index.html
}

publish_image() {
  local repository=served/v2/library/busybox blob
  mkdir -p $repository/{blobs,manifests}
  tar -c -C payload . | podman import - busybox
  podman push --format oci busybox dir:busybox
  rm busybox/version
  cp busybox/manifest.json $repository/manifests/latest
  cp busybox/manifest.json "$repository/manifests/sha256:$(sha256 busybox/manifest.json)"
  rm busybox/manifest.json
  for blob in busybox/*; do cp "$blob" "$repository/blobs/sha256:${blob#*/}"; done
}

publish_repositories() { # KIND…
  local certify=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes) names
  printf -v names ',DNS:%s' "${SERVER_NAMES[@]}"
  "${certify[@]}" -subj /CN=Authority -keyout ca.key -out ca.pem
  "${certify[@]}" -subj /CN=Mirror -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key \
    -addext basicConstraints=CA:false -addext "subjectAltName=${names#,}"
  gpg --batch --passphrase '' --quick-generate-key test@example.org rsa2048 sign
  gpg --armor --export >key.asc
  write_payloads
  for kind; do "publish_$kind"; done
  # Backdate the files, because a node does not trust a Last-Modified date that is only seconds old.
  find served -exec touch --date yesterday {} +
}

start_mirrors() { # SERVER_SCRIPT
  publish_repositories apt rpm suse pacman apk wheel image
  ip link set lo up
  ip address add $SERVER_ADDRESS dev lo
  printf '127.0.0.1 localhost %s\n%s %s\n' "$HOSTNAME" $SERVER_ADDRESS "${SERVER_NAMES[*]}" >hosts
  mount --bind hosts /etc/hosts
  mkdir uploads
  python3 "$1" $SERVER_ADDRESS 2>server.log &
  curl -fsS --retry 30 --retry-delay 1 --retry-connrefused --cacert ca.pem $MIRROR/metalink
}

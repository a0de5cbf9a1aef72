# shellcheck shell=bash disable=SC2154 # tests/machines sets $run, $release and $url.
# The private network of tests/machines, with one web server. That server is both the upstream mirror, mirror.test, and
# the host at which the release will be published.

MIRROR_ADDRESS=192.0.2.1
declare -A ADDRESSES=([x86]=192.0.2.10 [arm]=192.0.2.11)

# The size of the package whose download is interrupted, in bytes. A node records its progress every 8 MiB.
LARGE_BYTES=24000000

start_network() {
  local machine
  ip link set lo up
  ip link add lan type bridge mcast_snooping 0
  ip address add "$MIRROR_ADDRESS/24" dev lan
  ip link set lan up
  for machine in "${!ADDRESSES[@]}"; do
    ip tuntap add "$machine" mode tap
    ip link set "$machine" master lan up
  done
  mkdir "$run"/{mirror,scratch}
  (cd "$run/mirror" && write_apt_mirror && write_dnf_mirror && write_ostree_mirror) >"$run/network.log"
  start_web_server
}

write_apt_mirror() {
  local package name
  export GNUPGHOME=$run/scratch/gnupg
  mkdir -p debian/{pool,dists/test/main/binary-{amd,arm}64}
  for package in {small,for-arm,from-x86,from-arm}:100000 large:$LARGE_BYTES; do
    name=${package%:*}
    mkdir -p "../scratch/$name"/{DEBIAN,usr/share/test}
    head -c "${package#*:}" /dev/urandom >"../scratch/$name/usr/share/test/$name"
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: Test <test@example.org>\nDescription: test\n' "$name" \
      >"../scratch/$name/DEBIAN/control"
    dpkg-deb -Znone --build "../scratch/$name" debian/pool
  done
  mkdir -m 0700 "$GNUPGHOME"
  gpg --quiet --batch --passphrase '' --quick-generate-key test@example.org ed25519 sign never 2>&1
  gpg --armor --export >key.asc
  (cd debian && apt-ftparchive packages pool | tee dists/test/main/binary-{amd,arm}64/Packages)
  apt-ftparchive -o APT::FTPArchive::Release::Suite=test release debian/dists/test | gpg --clearsign >../scratch/InRelease
  mv ../scratch/InRelease debian/dists/test/
}

write_dnf_mirror() {
  # Debian's RPM database is empty, so the package `base` stands for the libraries and tools that the release needs.
  local name
  for name in small base; do
    {
      printf 'Name: %s\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n' "$name"
      [[ $name != base ]] || { rpm --query --requires --nosignature --package "$release"/*.x86_64.rpm && printf 'systemd\ncurl\n'; } |
        grep -Ev '^(rpmlib|config|\()' | sed 's/^/Provides: /'
      printf '%%description\n%%files\n'
    } >"../scratch/$name.spec"
    rpmbuild -bb --quiet --define "_topdir $run/scratch/rpm" --define "_rpmdir $PWD/rpm" "../scratch/$name.spec"
  done
  createrepo_c --quiet rpm
}

write_ostree_mirror() {
  ostree --repo=ostree init --mode=archive
  ostree --repo=ostree commit --branch=test ../scratch/small/usr
  ostree --repo=ostree summary --update
}

# Sets $release_host. While the file $run/slow exists, the mirror sends the first half of the large package
# quickly and the rest very slowly.
start_web_server() {
  [[ $url =~ ^https?://([A-Za-z][A-Za-z0-9.-]*)(/.*)?$ ]] || fail "cannot stand in for $url. The URL must have a host name and no port."
  release_host=${BASH_REMATCH[1]}
  local release_path=${BASH_REMATCH[2]}
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mirror.test -addext basicConstraints=critical,CA:FALSE \
    -addext "subjectAltName=DNS:mirror.test,DNS:$release_host" -keyout "$run/scratch/tls.key" -out "$run/scratch/tls.crt" 2>/dev/null
  cat >"$run/scratch/nginx.conf" <<END
user root;
pid $run/scratch/nginx.pid;
events {}
http {
  log_format sizes '\$uri \$body_bytes_sent \$status \$remote_addr';
  access_log $run/mirror.log sizes;
  ssl_certificate $run/scratch/tls.crt;
  ssl_certificate_key $run/scratch/tls.key;
  client_header_timeout ${TIMEOUT}s;
  send_timeout ${TIMEOUT}s;
  map \$http_range \$quick_bytes { '' $((LARGE_BYTES / 2)); bytes=0- $((LARGE_BYTES / 2)); default 0; }
  server {
    listen 80; listen 443 ssl; server_name mirror.test;
    root $run/mirror;
    location ~ /large_ { if (-f $run/slow) { limit_rate 10k; limit_rate_after \$quick_bytes; } }
  }
  server {
    listen 80; listen 443 ssl; server_name $release_host;
    location $release_path/ { alias $release/; }
  }
}
END
  nginx -e "$run/network.log" -c "$run/scratch/nginx.conf"
}

# Prints how many bytes of a file the mirror has sent so far. A response counts when it has ended.
bytes_from_mirror() { # PATH
  awk -v path="/$1" '$1 == path && $3 ~ /^20[06]$/ { sum += $2 } END { print sum + 0 }' "$run/mirror.log"
}

# shellcheck shell=bash disable=SC2016,SC2154 # Scripts are expanded on the machines. tests/machines sets the variables.
# The stages of tests/machines. Each stage first brings the x86-64 machine into the state that it needs.

NODE=${ADDRESSES[x86]}:3142
SETUP="curl -fsS --noproxy '*' --connect-timeout 5 http://$NODE/-/setup | sh"

# Runs the commands from the manual that add the release's apt repository.
add_apt_repository() { # MACHINE
  on "$1" "curl -fsS $url/imirror.asc | tee /usr/share/keyrings/imirror.asc
    curl -fsS $url/imirror.sources | tee /etc/apt/sources.list.d/imirror.sources
    apt-get -q --error-on=any update"
}

has_node() {
  on x86 'test -e /usr/bin/imirror'
}

# Checks that the service runs the release's binary, and not one that an upgrade has replaced.
check_node_is_the_release() { # MACHINE TARGET
  local running
  running=$(on "$1" 'systemctl --quiet is-enabled imirror; sha256sum <"/proc/$(systemctl show -P MainPID imirror)/exe"')
  expect "the binary of the node on $1" "$running" "$(sha256sum <"$release/imirror-$2")"
}

check_client_is_the_release() { # MACHINE TARGET
  local installed
  installed=$(on "$1" 'sha256sum </usr/local/lib/imirror/imirror')
  expect "the binary of the client on $1" "$installed" "$(sha256sum <"$release/imirror-$2")"
}

node_identity() {
  on x86 'cat /var/lib/imirror/{token,node.key} | sha256sum'
}

require_nothing_installed() {
  if has_node; then stage_remove; fi
}

require_node_and_client() {
  if ! has_node; then stage_install; fi
}

stage_install() {
  require_nothing_installed
  add_apt_repository x86
  on x86 'apt-get -qy install imirror'
  check_node_is_the_release x86 x86_64
  on x86 "$SETUP"
  check_client_is_the_release x86 x86_64
  check_downloads
  on x86 'apt-get -qy install small; imirror-setup --check; imirror doctor'
  check_selinux_labels
}

stage_upgrade() {
  local identity
  require_nothing_installed
  connect x86 'cat >/tmp/previous.deb' <"$(echo "$cache/previous-$previous"/imirror_*.deb)"
  on x86 "apt-get -qy install /tmp/previous.deb; rm /tmp/previous.deb; $SETUP"
  check_downloads
  identity=$(node_identity)
  add_apt_repository x86
  # The client keeps its earlier setup at first, as it does when only the node is upgraded.
  check_cache_survives on x86 'apt-get -qy upgrade'
  check_node_is_the_release x86 x86_64
  expect 'the identity of the node' "$(node_identity)" "$identity"
  check_cache_survives on x86 "$SETUP"
  check_client_is_the_release x86 x86_64
}

stage_reboot() {
  require_node_and_client
  check_no_denials x86
  check_cache_survives reboot_cleanly x86
  check_selinux_labels
}

stage_cut-download() {
  local package=debian/pool/large_1_all.deb before resumed
  require_node_and_client
  on x86 "imirror purge https://mirror.test/$package || true; sync"
  check_no_denials x86
  touch slow
  on x86 'apt-get -qy --reinstall install large &>/dev/null &
    until compgen -G "/var/cache/imirror/partial/*.journal"; do kill -0 $!; sleep 1; done
    # Syncing another file commits the name of the journal, as ext4 would within five seconds, but not its data.
    touch /var/tmp/commit; sync /var/tmp/commit'
  cut_power x86
  rm slow
  check_cache_survives power_on x86
  before=$(grep -c "^/$package .* 206 " mirror.log || true)
  on x86 "apt-get clean; apt-get -qy --reinstall install large
    [ \"\$(sha256sum </usr/share/test/large)\" = '$(sha256sum <scratch/large/usr/share/test/large)' ]"
  resumed=$(awk -v path="/$package" '$1 == path && $3 == 206 { print $2 }' mirror.log | tail -n "+$((before + 1))")
  [[ -n $resumed ]] || fail 'the node did not resume the download'
  on x86 'imirror verify; grep -qI . /var/lib/imirror/access.log; [ -z "$(tr -dc "\0" </var/lib/imirror/access.log | tr "\0" 0)" ]'
}

stage_cut-setup() {
  local output
  require_node_and_client
  on x86 'imirror-setup --undo; sync'
  check_no_denials x86
  # Freeze the setup as soon as apt depends on it. Syncing another file then commits the new names without their data,
  # which is the worst moment for a power cut.
  on x86 "set -m; ($SETUP) &>/dev/null &
    until [ -e /etc/apt/apt.conf.d/0-imirror.conf ]; do kill -0 \$!; sleep 0.1; done
    kill -STOP -\$!; touch /var/tmp/commit; sync /var/tmp/commit; disown"
  cut_power x86
  power_on x86
  on x86 'apt-get -q --error-on=any update'
  download_with_apt x86 debian/pool/small_1_all.deb
  download_with_dnf x86 rpm/noarch/small-1-1.noarch.rpm
  download_with_ostree x86
  output=$(on x86 "$SETUP; touch /var/tmp/commit; sync /var/tmp/commit")
  echo "$output"
  [[ $output != *'Not cached'* ]] || fail 'the repeated setup has left something out'
  check_no_denials x86
  cut_power x86
  power_on x86
  check_downloads
  on x86 'imirror-setup --check'
}

# Checks that a package that one machine has downloaded reaches the other machine's node without the mirror.
check_transfer() { # FROM TO
  local package=debian/pool/from-$1_1_all.deb machine
  for machine in "$1" "$2"; do
    download "$machine" "$package" "curl -fsS -D /dev/stderr -o file http://localhost:3142/HTTPS///mirror.test/$package && echo file"
  done
  expect "the bytes of $package from the mirror" "$(bytes_from_mirror "$package")" "$(stat -c %s "mirror/$package")"
}

has_peer() { # MACHINE PEER
  on "$1" "imirror nodes | grep -E '^\W*$2 .* alive '"
}

stage_arm() {
  local token setup settings=/etc/imirror/conf.d/lan.toml
  # The test network has public addresses, which a node does not serve by default.
  local allow_lan="echo 'clients.allow = [\"private\", \"${ADDRESSES[arm]%.*}.0/24\"]' >$settings"
  require_node_and_client
  on x86 "$allow_lan; systemctl restart imirror"
  setup=$(on x86 'imirror site show' | grep -m 1 -o 'curl .*/-/setup | sh')
  boot_fresh arm
  on arm "[ \$(getconf PAGESIZE) = 16384 ]; $setup"
  check_client_is_the_release arm aarch64
  check_apt_is_cached arm for-arm
  token=$(on x86 'cat /var/lib/imirror/token')
  add_apt_repository arm
  on arm "apt-get -qy install imirror; $allow_lan; imirror join $token; systemctl restart imirror"
  check_node_is_the_release arm aarch64
  wait_until 'x86 has found arm' has_peer x86 arm
  wait_until 'arm has found x86' has_peer arm x86
  check_transfer x86 arm
  check_transfer arm x86
  on arm 'imirror verify; imirror-setup --undo; apt-get -qy purge imirror'
  check_no_denials arm
  cut_power arm
  on x86 "rm $settings; systemctl restart imirror"
}

stage_client-package() {
  require_node_and_client
  on x86 "echo 'site = $NODE' >/etc/imirror-client.conf; apt-get -qy install imirror-client
    [ \$(readlink -e /usr/local/lib/imirror/imirror) = /usr/libexec/imirror-client/imirror ]; imirror-setup --check"
  check_downloads
  check_selinux_labels
}

# The base image consists of this machine's own programs. If SELinux forbids the hooks, the setup must refuse. It must
# then work once an administrator has given them a label that containers may run.
stage_builds() {
  require_node_and_client
  on x86 'mkdir -p /var/tmp/build; cd /var/tmp/build
    programs=$(echo /usr/bin/{sh,apt-get,dpkg,perl,sqv} /usr/lib/apt/methods/*)
    libraries=$(ldd $programs | grep -o "/lib[^ :]* " | sort -u)
    tar -ch $programs $libraries /bin/sh /usr/lib/*/perl-base /usr/share/dpkg /etc/{passwd,apt/sources.list,ssl/certs/*.crt} \
      /usr/lib/ssl/cert.pem /var/lib/apt/lists --no-recursion /tmp /etc/apt/apt.conf.d | podman import - base
    printf "FROM base\nRUN apt-get -o Dir::Cache=/ -o Dir::State::status=/dev/null download small\n" >Dockerfile'
  build_image x86
  [[ $security != selinux ]] || on x86 'hooks=/usr/local/lib/imirror/builds/step
    [[ $(imirror-setup --family builds 2>&1) = *"SELinux does not let"* && ! -e $hooks ]]
    [ ! -e /etc/containers/containers.conf.d/00-imirror.conf ]
    mkdir -p $hooks ${hooks%/*}/job; chcon -t container_ro_file_t $hooks ${hooks%/*}/job'
  on x86 'imirror-setup --family builds'
  check_cached x86 debian/pool/small_1_all.deb build_image
  # The runtime offers the container's state to its `startContainer` hook on a pipe. Debian's SELinux policy withholds that
  # pipe, which the hook does not read.
  expect 'other denials' "$(denials x86 | sed -E '/\{ read \} .* comm="sh" path="pipe:.* scontext=\S+:container_t:/d')" ''
  on x86 'dmesg --clear'
  on x86 'imirror-setup --undo --family builds; podman rmi --all --force; rm -rf /var/tmp/build /usr/local/lib/imirror/builds'
}

build_image() { # MACHINE
  on "$1" 'podman build --no-cache --network host /var/tmp/build'
}

stage_remove() {
  require_node_and_client
  on x86 'if [ -e /usr/sbin/imirror-setup ]; then apt-get -qy purge imirror-client; else imirror-setup --undo; fi
    apt-get -qy purge imirror'
  check_nothing_is_left
}

stage_workstation() {
  require_nothing_installed
  add_apt_repository x86
  # The restart does not wait for the unit that sets up the package managers.
  on x86 'apt-get -qy install imirror; echo "role = \"workstation\"" >/etc/imirror/conf.d/role.toml; systemctl restart imirror
    while [ -n "$(systemctl list-jobs --no-legend imirror-workstation.service)" ]; do sleep 1; done
    journalctl --unit imirror-workstation.service; [ "$(systemctl show -P Result imirror-workstation.service)" = success ]'
  check_workstation
  on x86 'apt-get -qy purge imirror'
  check_nothing_is_left
  on x86 "curl -fsSo imirror $url/imirror-x86_64; chmod +x imirror; ./imirror install --workstation; rm imirror"
  check_workstation
  on x86 'imirror uninstall'
  check_nothing_is_left
}

check_workstation() {
  check_node_is_the_release x86 x86_64
  check_apt_is_cached x86 small
  check_port_is_closed x86 3142
}

stage_rpm() {
  require_nothing_installed
  on x86 "curl -fsS $url/imirror.repo | tee /etc/yum.repos.d/imirror.repo
    dnf -y install base imirror; systemctl enable --now imirror
    echo 'site = $NODE' >/etc/imirror-client.conf; dnf -y install imirror-client; imirror-setup --check"
  check_node_is_the_release x86 x86_64
  check_downloads
  check_selinux_labels
  on x86 'dnf -y remove imirror-client imirror; rm /etc/yum.repos.d/imirror.repo
    rm -rf /etc/imirror /etc/imirror-client.conf* /var/lib/imirror /var/cache/imirror; userdel imirror'
  check_nothing_is_left
}

stage_shell() {
  connect x86
}

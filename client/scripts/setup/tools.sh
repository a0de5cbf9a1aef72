
# === Container tools, pip, uv, Flatpak and OSTree. None of these falls back to upstream quickly when a node is down, so
# they use a local proxy that directs them to a node only if one responds. The proxy requires Python and systemd. For
# tools that have no drop-in directory, the setup adds one key to the configuration file, and --undo removes it.

FAMILIES="$FAMILIES podman containerd docker pip uv flatpak ostree"

NEAREST=127.0.0.1:3143

# The well-known public registries. Other registries are not cached, because they may be internal and require passwords.
REGISTRIES='docker.io ghcr.io quay.io registry.k8s.io mcr.microsoft.com public.ecr.aws nvcr.io registry.gitlab.com'

podman_place() { place=/etc/containers; }
containerd_place() { tool_place /usr/bin/containerd /usr/local/bin/containerd; }
docker_place() { tool_place /usr/bin/dockerd /usr/sbin/dockerd /usr/local/bin/dockerd; }
pip_place() { tool_place /usr/bin/pip3 /usr/bin/pip /usr/local/bin/pip3; }
flatpak_place() { remotes_place /var/lib/flatpak/repo config; }
ostree_place() { remotes_place /etc/ostree/remotes.d '*.conf'; }

# uv's index proxy support is a preview feature, so uv is set up only with an explicit `--family uv`.
uv_place() {
  case " $families " in *' uv '*) place=/etc ;; *) place=/nowhere ;; esac
}

# Sets $place to the first path that exists.
tool_place() { # PATH…
  for place; do [ ! -e "$root$place" ] || return 0; done
}

# Sets $place to DIRECTORY, or to a nonexistent path if no remotes are configured there.
remotes_place() { # DIRECTORY PATTERN
  place=$1
  [ -n "$(each "$root$1" "$2" grep -l '^\[remote ')" ] || place=/nowhere
}

# Stages the local proxy and its service. Every family that uses the proxy calls this function.
nearest_files() {
  missing=''
  [ -x "$root/usr/bin/python3" ] || missing='Python'
  # /run/systemd/system exists only while systemd is running.
  if [ -n "$root" ]; then units=$root/etc/systemd/system; else units=/run/systemd/system; fi
  [ -d "$units" ] || missing="${missing:+$missing and }systemd"
  if [ -n "$missing" ]; then
    leave "$family: the local proxy requires $missing"
    return 1
  fi
  write "$HERE/nearest.py" 755 program nearest.py
  write /etc/systemd/system/imirror-nearest.service 644 cat <<END
# $OURS; $SELF --undo deletes it.
[Unit]
Description=IntelligentMirror local proxy for container tools, pip and Flatpak
After=network.target

[Service]
ExecStart=/usr/bin/python3 $HERE/nearest.py ${NEAREST#*:} $HERE/nodes
Restart=on-failure
RestartSec=5
DynamicUser=yes
ProtectHome=yes
PrivateDevices=yes
MemoryMax=256M

[Install]
WantedBy=multi-user.target
END
  # `systemctl enable` creates this link. It is listed here so that --undo removes it.
  say "$family /etc/systemd/system/multi-user.target.wants/imirror-nearest.service" >>"$work/files"
}

nearest_check() {
  python3 "$HERE/nearest.py" --version >/dev/null 2>&1 || { why='the local proxy does not run with this version of Python' && return 1; }
  for action in daemon-reload 'enable imirror-nearest.service' 'restart imirror-nearest.service'; do
    # shellcheck disable=SC2086
    systemctl $action >/dev/null 2>&1
  done
}

# Stages an edit by keys.py to a file that imirror does not own. Fails, with the reason in $why, if the file cannot be
# edited.
edit() { # PATH EDIT VALUE…
  edited=$1
  shift
  program keys.py >"$work/keys.py"
  follow_link "$root$edited" || { why='the file is a symbolic link that points outside the target system' && return 1; }
  if [ -e "$file" ]; then cp -p "$file" "$work/edited"; else (umask 022 && : >"$work/edited"); fi || no_room
  cp "$work/edited" "$work/unedited"
  python3 "$work/keys.py" "$@" <"$work/unedited" 2>"$work/error" >"$work/edited" || {
    why=$(sed -n '$p' "$work/error")
    return 1
  }
  if [ -s "$work/edited" ]; then
    change "$file" "$work/edited"
  elif [ -s "$work/unedited" ]; then
    change "$file"
  fi
}

# --- Container tools

# Skips registries that are already configured, because a drop-in would replace all their settings, such as `blocked` or
# a local mirror.
podman_files() {
  nearest_files || return 0
  settings=''
  for registry in $REGISTRIES; do
    if grep -rqsE --exclude=50-imirror.conf "^ *(location|prefix) *= *\"${registry}[\"/]" "$root/etc/containers/registries.conf" "$root/etc/containers/registries.conf.d"; then
      leave "$registry in /etc/containers: this registry is already configured"
    else
      settings="$settings
[[registry]]
location = \"$registry\"
[[registry.mirror]]
location = \"$NEAREST/$registry\"
insecure = true
"
    fi
  done
  [ -z "$settings" ] || write /etc/containers/registries.conf.d/50-imirror.conf 644 printf '%s\n' "# $OURS; $SELF --undo deletes it.$settings"
}

# Writes one directory per registry. `_default` is avoided because it would also apply to internal registries.
hosts_files() { # FOLDER
  for registry in $REGISTRIES; do
    if [ -e "$root$1/$registry" ] && ! is_ours "$1/$registry/hosts.toml"; then
      leave "$registry in $1: this registry is already configured"
    else
      # The "resolve" capability is omitted, so that tags are resolved by the registry itself.
      write "$1/$registry/hosts.toml" 644 printf '# %s; %s --undo deletes it.\n[host."http://%s"]\n  capabilities = ["pull"]\n  dial_timeout = "200ms"\n' \
        "$OURS" "$SELF" "$NEAREST"
    fi
  done
}

containerd_files() {
  nearest_files || return 0
  hosts_files /etc/containerd/certs.d
  edit /etc/containerd/config.toml add-path /etc/containerd/certs.d || leave "/etc/containerd/config.toml: $why"
}

docker_files() {
  nearest_files || return 0
  hosts_files /etc/docker/certs.d
  edit /etc/docker/daemon.json add-mirror "http://$NEAREST" || leave "/etc/docker/daemon.json: $why"
}

containerd_keys() { edit /etc/containerd/config.toml remove-path /etc/containerd/certs.d; }
docker_keys() { edit /etc/docker/daemon.json remove-mirror "http://$NEAREST"; }

images_check() {
  nearest_check || return
  # Older nodes do not cache container images.
  get 5 "http://$alive/v2/" >/dev/null || { why="$alive runs an earlier version that does not cache container images" && return 1; }
  ready "images of $(names "$REGISTRIES")"
}

podman_check() { images_check; }

containerd_check() {
  images_check || return
  note 'containerd reads config.toml only at startup. Restart containerd to apply the change.'
  for distribution in k3s rke2; do
    [ ! -d "/etc/rancher/$distribution" ] || note "$distribution has its own registry settings. Add this to /etc/rancher/$distribution/registries.yaml:
  mirrors: {docker.io: {endpoint: [\"http://$NEAREST\"]}}"
  done
}

docker_check() {
  images_check || return
  # shellcheck disable=SC2016 # it is no command here
  note 'Docker has not read the new daemon.json yet. Run `systemctl reload docker` to apply the change.'
}

# --- Python packages

# Reads from pip's source the host names of the public index and of its file server, into $index and $packages.
find_index() {
  set +f
  about=$(cat "$root"/usr/lib*/python3*/*-packages/pip/_internal/models/index.py "$root"/usr/local/lib*/python3*/*-packages/pip/_internal/models/index.py \
    2>/dev/null | tr -d '\n' | sed -n 's,.*[^A-Za-z]PyPI = PackageIndex( *"https://\([a-z.]*\)/"\, *file_storage_domain="\([a-z.]*\)".*,\1 \2,p')
  set -f
  index=${about%% *} packages=${about##* }
  [ -n "$index" ]
}

# Succeeds if pip and uv cannot be set up. If the environment sets a proxy, they would send it even the requests for
# 127.0.0.1.
# The reason is stored in $why.
python_objection() {
  why=''
  if ! find_index; then
    why='cannot find a pip installation from which to read the URL of the public index'
  elif grep -Eiqs '^[^#]*https?_proxy=.' "$root/etc/environment" "$root/etc/profile" || grep -Eirqs '^[^#]*https?_proxy=.' "$root/etc/profile.d"; then
    why="users of this machine have a proxy configured, which would also receive the requests for $NEAREST"
  fi
  [ -n "$why" ]
}

pip_files() {
  if python_objection; then
    leave "$family: $why"
  elif nearest_files; then
    edit /etc/pip.conf add-index "http://$NEAREST/HTTPS///$index/simple/" || leave "/etc/pip.conf: $why"
  fi
}

pip_keys() { ! find_index || edit /etc/pip.conf remove-index "http://$NEAREST/HTTPS///$index/simple/"; }

pip_check() {
  nearest_check || return
  ! get 20 "http://$alive/HTTPS///$index/simple/pip/" >/dev/null || ready "packages of $index"
}

# Since version 0.13.13, uv supports index proxies, which do not appear in lock files. uv.toml must declare the public
# index, or uv rejects projects that replace it with another index.
uv_files() {
  if python_objection; then
    leave "$family: $why"
  elif nearest_files; then
    write /etc/uv/uv.toml 644 cat <<END
# $OURS; $SELF --undo deletes it.
[[index]]
name = "public"
url = "https://$index/simple"
explicit = true
END
    write /etc/profile.d/imirror.sh 644 cat <<END
# $OURS; $SELF --undo deletes it.
export UV_PROXY_INDEX=imirror=http://$NEAREST/HTTPS///$index/simple/
export UV_PROXY_INDEX_IMIRROR_PROXY_FOR=https://$index/simple
export UV_PROXY_INDEX_IMIRROR_ARTIFACT_BASE_URL=http://$NEAREST/HTTPS///$packages/packages/
END
  fi
}

uv_check() {
  pip_check
  note 'uv will use the cache after your next login.'
}

# --- Flatpak and OSTree: each remote gets a mirror list that starts with the local proxy

remotes_files() { # CONFIGURATION…
  nearest_files || return 0
  program keys.py >"$work/keys.py"
  for configuration; do
    python3 "$work/keys.py" remotes <"$configuration" >"$work/remotes"
    lists=''
    while read -r name url contents; do
      if is_private "$url" || is_private "$contents" list; then
        leave "[$name] in $configuration: $PRIVATE"
        continue
      fi
      list=/etc/ostree/imirror/$family-$name
      write "$list" 644 servers
      lists="$lists $name=$list"
    done <"$work/remotes"
    # shellcheck disable=SC2086
    [ -z "$lists" ] || edit "${configuration#"$root"}" add-contents $lists || leave "$configuration: $why"
  done
}

# Prints the mirror list of a remote. An existing list is reused, because upstream may return different mirrors each
# time.
servers() {
  if [ "$(sed -n '$p' "$root$list" 2>/dev/null)" = "$url" ]; then
    cat "$root$list"
    return
  fi
  case $contents in
    mirrorlist=http*) others=$(get 10 "${contents#mirrorlist=}" | grep -E '^https://[^[:space:]]+$' | sed 5q) ;;
    https://*) others=$contents ;;
    *) others='' ;;
  esac
  first=${others%%"$newline"*}
  first=${first:-$url}
  say "http://$NEAREST/HTTPS///${first#https://}"
  for server in $others; do [ "$server" = "$url" ] || say "$server"; done
  say "$url"
}

remotes_keys() { # CONFIGURATION…
  for configuration; do
    # shellcheck disable=SC2046
    set -- $(sed -n 's,^contenturl=mirrorlist=file://\(/etc/ostree/imirror/.*\),x=\1,p' "$configuration" 2>/dev/null)
    [ $# = 0 ] || edit "${configuration#"$root"}" remove-contents "$@"
  done
}

remotes_check() {
  nearest_check || return
  # shellcheck disable=SC2013 # these paths have no blanks
  for list in $(sed -n "s,^$family \(/etc/ostree/imirror/\),\1,p" "$work/files"); do
    read -r first <"$list"
    ! get 20 "http://$alive/${first#"http://$NEAREST/"}/config" >/dev/null || ready "${list##*/"$family"-}"
  done
}

flatpak_files() { remotes_files "$root/var/lib/flatpak/repo/config"; }
flatpak_keys() { remotes_keys "$root/var/lib/flatpak/repo/config"; }
flatpak_check() { remotes_check; }
ostree_files() { each "$root/etc/ostree/remotes.d" '*.conf' remotes_files; }
ostree_keys() { each "$root/etc/ostree/remotes.d" '*.conf' remotes_keys; }
ostree_check() { remotes_check; }

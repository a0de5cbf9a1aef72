
# === Image builds: podman and Docker start an OCI runtime for each RUN step. A wrapper for that runtime mounts a second
# copy of the hooks into the step. This family is set up only on request.

FAMILIES="$FAMILIES builds"
builds_place=/etc
BUILDS=$HERE/builds
PODMAN_RUNTIMES=/etc/containers/containers.conf.d/00-imirror.conf
# podman 6 reads the system's drop-ins after a user's own containers.conf, so ours would replace that user's path to a
# runtime. For users other than root, it reads this empty file instead. Earlier versions let the user win by themselves.
PODMAN_ROOTLESS_RUNTIMES=/etc/containers/containers.rootless.conf.d/00-imirror.conf
DOCKER_DROP_IN=docker.service.d/00-imirror.conf
# Where podman looks for a runtime, in its order.
RUNTIME_DIRECTORIES='/usr/bin /usr/sbin /usr/local/bin /usr/local/sbin /sbin /bin'

# Stages the hooks, and the wrappers for each builder whose runtime has its default settings.
# Reads $binary, $alive. Sets $builders, and $obstacle if the hooks cannot work.
builds_files() {
  builders=''
  if [ -z "$binary" ] || ! "$binary" client build-step --help </dev/null >/dev/null 2>&1; then
    obstacle='this needs the imirror binary of this version'
    return
  fi
  case $alive in
    127.* | localhost:* | '[::1]':*) obstacle="a build step cannot reach the node at $alive" && return ;;
  esac
  has_program podman dockerd || leave 'builds: neither podman nor Docker is installed' Skipped
  if has_program podman; then
    add_builder podman '^[^#]*(crun|runc)"? *=' \
      /usr/share/containers/containers.conf /etc/containers/containers.conf /etc/containers/containers.conf.d \
      /root/.config/containers/containers.conf
  fi
  if has_program dockerd; then
    add_builder docker '^([^#]*[ ="])?(PATH|DOCKER_BUILDKIT_RUNC_COMMAND)=' /etc/default/docker /etc/sysconfig/docker \
      /usr/lib/systemd/system/docker.service "$UNITS/docker.service" "$UNITS/docker.service.d" \
      /etc/systemd/system.conf /etc/systemd/system.conf.d
  fi
  [ -n "$builders" ] || return 0
  stage_step_hooks
  write "$BUILDS/prepare" 755 shell_program build-prepare
  for builder in $builders; do "stage_${builder}_runtime"; done
  is_listed builds "$known_families" || note "builds: This applies to the builds of all users. A step can see the \
node's address and a changed APT_CONFIG or PATH, and dnf records the address in the image's log and history."
}

# Succeeds if one of the programs is installed.
# Reads $root.
has_program() { # NAME…
  for wanted; do
    for directory in $RUNTIME_DIRECTORIES; do [ ! -x "$root$directory/$wanted" ] || return 0; done
  done
  return 1
}

# Appends NAME to $builders, unless a line that matches PATTERN selects its runtime in one of the administrator's files.
# Reads $root. Sets $builders.
add_builder() { # NAME PATTERN PATH…
  builder=$1 pattern=$2
  shift 2
  file=$(for path; do grep -RlsE "$pattern" "$root$path"; done | grep -v '/00-imirror.conf$' | sed q)
  if [ -z "$file" ]; then builders="$builders $builder"; else leave "$builder build: $file selects its runtime"; fi
}

# Stages the directory that a step sees as /dev/.imirror.
# Reads $family.
stage_step_hooks() {
  hooks=$BUILDS/hooks
  write "$hooks/apt/transport.pl" 644 for_step program apt.pl
  for scheme in http https; do write "$hooks/apt/$scheme" 755 for_step apt_launcher "$scheme"; done
  write "$hooks/apt.conf" 644 for_step apt_settings
  write "$hooks/dnf-plugins/imirror.py" 644 for_step program dnf4.py
  for hook in apk dnf-cache dnf-copies dnf-repositories dnf5-in-front microdnf build-dnf; do
    write "$hooks/${hook#build-}" 755 for_step shell_program "$hook"
  done
  for hook in nodes exclusions; do write_link "$hooks/$hook" "/dev/.imirror-run/$hook"; done
  write "$hooks/enter" 755 for_step program build-enter
}

# Prints the output of COMMAND with the paths of a build step, and for any image's shell.
# Reads $HERE, $RUN.
for_step() { # COMMAND…
  "$@" | sed -e '1s,^#!/usr/bin/env .*,#!/bin/sh,' -e "s,$HERE,/dev/.imirror,g" -e "s,$RUN,/dev/.imirror-run/client,g"
}

# Puts a wrapper first in podman's list of paths for each installed runtime. podman skips a path that does not exist.
# Reads $family.
stage_podman_runtime() {
  runtimes=''
  for runtime in crun runc; do
    has_program $runtime || continue
    write "$BUILDS/podman/$runtime" 755 program build-runtime
    # shellcheck disable=SC2086
    runtimes="$runtimes$newline$runtime = [\"$BUILDS/podman/$runtime\"$(printf ", \"%s/$runtime\"" $RUNTIME_DIRECTORIES)]"
  done
  write $PODMAN_ROOTLESS_RUNTIMES 644 say "# $OURS; $SELF --undo deletes it.
# This empty file keeps podman 6 from overriding the settings of users."
  write $PODMAN_RUNTIMES 644 say "# $OURS; $SELF --undo deletes it.${newline}[engine.runtimes]$runtimes"
}

# Puts a wrapper first in the PATH of dockerd, which starts the runtime itself only for builds.
# Reads $family.
stage_docker_runtime() {
  write "$BUILDS/docker/runc" 755 program build-runtime
  unit $DOCKER_DROP_IN "[Service]
Environment=PATH=$BUILDS/docker:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"
}

# Reports which builders use the wrapper.
# Reads $builders. Sets $why if it fails.
builds_check() {
  why='SELinux does not let a container run the hooks'
  selinux_lets_containers_run "$BUILDS/hooks/enter" || return
  why="programs in $BUILDS cannot be executed"
  [ -x "$BUILDS/prepare" ] || return
  for builder in $builders; do "check_${builder}_runtime" || return; done
}

# Fails if podman does not work with the wrapper. Sets $why.
check_podman_runtime() {
  # A temporary storage keeps podman from creating its own, which would fix the choice of the storage driver.
  runtime=$(timeout 60 podman --storage-driver=vfs --root="$work/root" --runroot="$work/run" --tmpdir="$work/tmp" \
    info --format '{{.Host.OCIRuntime.Path}}' </dev/null 2>"$work/error")
  case $runtime in
    "$BUILDS"/*) ready 'podman build' ;;
    ?*) leave "podman build: its runtime is $runtime" ;;
    *) why="\`podman info\` has failed: $(sed -n '$p' "$work/error")" && return 1 ;;
  esac
  case $(podman --version </dev/null 2>/dev/null) in
    'podman version '[1-5].*) ;;
    *) leave "rootless podman build: since version 6, the wrapper would override a user's own runtime" ;;
  esac
}

# Reports whether dockerd has the new PATH. The setup does not restart it, because that would stop its containers.
# Sets $ready.
check_docker_runtime() {
  daemon=$(systemctl show --property=MainPID docker.service </dev/null 2>/dev/null)
  if grep -qsF "PATH=$BUILDS/docker:" "/proc/${daemon#*=}/environ"; then
    ready 'docker build'
  else
    leave "docker build, until you run \`systemctl restart docker\`"
  fi
}

# Succeeds unless SELinux is enforcing, and its policy forbids a container to run FILE. This queries the kernel, because
# the machine may have no image with which to try.
# Uses no variables.
selinux_lets_containers_run() ( # FILE
  cd /sys/fs/selinux && [ "$(cat enforce)" = 1 ] || exit 0
  policy=$(sed -n 's/^SELINUXTYPE=//p' /etc/selinux/config)
  container=$(cat /usr/share/containers/selinux/contexts "/etc/selinux/$policy/contexts/lxc_contexts" |
    sed -n 's/^process *= *"\(.*\)"/\1/p' | sed q)
  query="$container $(stat -c %C "$1") $(cat class/file/index)"
  allowed=$({ printf %s "$query" >&0 && cat; } <>access) || exit
  for permission in open read execute execute_no_trans; do
    [ $((0x${allowed%% *} >> ($(cat class/file/perms/$permission) - 1) & 1)) = 1 ] || exit
  done
) 2>/dev/null

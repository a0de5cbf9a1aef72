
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
# The files that a step sees in /dev/.imirror. They are read-only, so a step would fail if it deleted all files with a
# name such as `*.pl` or `*dnf*`. Each is therefore named after its position in this list: imirror1, imirror2 and so on.
# src/build_step.rs knows the first three. A name must come before any name that is a prefix of it.
STEP_FILES='apt.conf functions bash-env run apt/https apt/http apt/transport.pl apk dnf-cache dnf-copies
  dnf-repositories dnf4-launcher dnf4-plugin microdnf apt/mirror+https apt/mirror+http apt/mirror+file apt/mirror
  imirror'

# Stages the hooks, and the wrappers for each builder whose runtime has its default settings.
# Reads $binary, $alive. Sets $builders, and $obstacle if the hooks cannot work.
builds_files() {
  builders=''
  if [ -z "$binary" ] || [ -z "$(print_pinned_key)" ]; then
    obstacle='this needs the imirror binary of this version, and a site key'
    return
  fi
  if has_loopback_address "$alive"; then obstacle="a build step cannot reach the node at $alive" && return; fi
  has_program podman dockerd || queue_not_cached 'builds: neither podman nor Docker is installed' Skipped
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
  stage_container_binary
  stage_step_hooks
  stage_job_hooks
  stage_file "$BUILDS/prepare" 755 shell_program build-prepare
  for builder in $builders; do "stage_${builder}_runtime"; done
  is_listed builds "$known_families" || queue_note "builds: This applies to the builds of all users. A step can see the \
node's address and the variables APT_CONFIG and BASH_ENV, and dnf records its relay in the image's log and history."
}

# Succeeds if a node has a loopback address, at which a container would find only itself.
# Sets $addresses to those that /etc/hosts has for the node.
has_loopback_address() { # HOST:PORT
  find_host "$1" && find_addresses
  case ${addresses:-$1} in 127.* | ::1* | localhost:* | '[::1]':*) ;; *) return 1 ;; esac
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
  file=$(for path; do grep -RlsE "$pattern" "$root$path"; done | grep -v '/00-imirror.conf$' | sed -n 1p)
  if [ -z "$file" ]; then builders="$builders $builder"; else queue_not_cached "$builder build: $file selects its runtime"; fi
}

# Stages the directory that a step sees as /dev/.imirror.
# Reads $family, $HERE, $RUN. Sets $step_paths, the sed commands that translate paths for a step.
stage_step_hooks() {
  step_paths="s,[$]HERE/,$HERE/,g" position=0
  for hook in $STEP_FILES; do step_paths="$step_paths; s,$HERE/$hook,/dev/.imirror/imirror$((position += 1)),g"; done
  for hook in site exclusions; do step_paths="$step_paths; s,$HERE/$hook,/dev/.imirror-run/$hook,g"; done
  step_paths="$step_paths; s,$HERE,/dev/.imirror,g; s,$RUN,/dev/.imirror-run/client,g"
  position=0
  for hook in $STEP_FILES; do stage_file "$BUILDS/step/imirror$((position += 1))" 755 print_step_file "$hook"; done
}

# Prints a file of $STEP_FILES with the paths of a container, and for any image's shell.
# Reads $step_paths.
print_step_file() { # NAME
  case $1 in
    apt.conf) apt_settings ;;
    apt/transport.pl) program apt.pl ;;
    apt/*) apt_launcher "${1#*/}" ;;
    functions | bash-env | job-env) program "build-$1" ;;
    imirror) print_binary_launcher /dev/.imirror-run/binary /dev/.imirror-run ;;
    job-imirror) print_binary_launcher /dev/.imirror/binary /dev/.imirror ;;
    run) shell_program build-run ;;
    dnf4-launcher) program build-dnf4.py ;;
    dnf4-plugin) program dnf4.py ;;
    *) shell_program "$1" ;;
  esac | sed -e '1s,^#!/usr/bin/env .*,#!/bin/sh,' -e "$step_paths"
}

# Puts a wrapper first in podman's list of paths for each installed runtime. podman skips a path that does not exist.
# Reads $family.
stage_podman_runtime() {
  runtimes=''
  for runtime in crun runc; do
    has_program $runtime || continue
    stage_file "$BUILDS/podman/$runtime" 755 program build-runtime
    # shellcheck disable=SC2086
    runtimes="$runtimes$newline$runtime = [\"$BUILDS/podman/$runtime\"$(printf ", \"%s/$runtime\"" $RUNTIME_DIRECTORIES)]"
  done
  stage_file $PODMAN_ROOTLESS_RUNTIMES 644 print_line "# $OURS; $SELF --undo deletes it.
# This empty file keeps podman 6 from overriding the settings of users."
  stage_file $PODMAN_RUNTIMES 644 print_line "# $OURS; $SELF --undo deletes it.${newline}[engine.runtimes]$runtimes"
}

# Puts a wrapper first in the PATH of dockerd, which starts the runtime itself only for builds.
# Reads $family.
stage_docker_runtime() {
  stage_file "$BUILDS/docker/runc" 755 program build-runtime
  stage_unit $DOCKER_DROP_IN "[Service]
Environment=PATH=$BUILDS/docker:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"
}

# Reports which builders use the wrapper.
# Reads $builders. Sets $why if it fails.
builds_check() {
  why='its hooks are missing or belong to an earlier version'
  [ -e "$BUILDS/step/imirror1" ] && [ -e "$JOB_HOOKS/site" ] || return
  why='SELinux does not let a container run the hooks'
  selinux_lets_containers_run "$BUILDS/step/imirror1" && selinux_lets_containers_run "$JOB_HOOKS/binary/imirror0" || return
  why="programs in $BUILDS cannot be executed"
  [ -x "$BUILDS/prepare" ] || return
  for builder in $builders; do "check_${builder}_runtime" || return; done
}

# Succeeds if a program on this machine listens on a TCP port.
# Uses no variables.
is_listening() { # PORT
  grep -qs ":$(printf %04X "$1") 0*:0000 0A " /proc/net/tcp /proc/net/tcp6
}

# Fails if podman does not work with the wrapper, and names the builds that bypass it.
# Reads $alive. Sets $why.
check_podman_runtime() {
  # A temporary storage keeps podman from creating its own, which would fix the choice of the storage driver.
  runtime=$(timeout 60 podman --storage-driver=vfs --root="$work/root" --runroot="$work/run" --tmpdir="$work/tmp" \
    info --format '{{.Host.OCIRuntime.Path}}' </dev/null 2>"$work/error")
  case $runtime in
    "$BUILDS"/*) record_cached 'podman build' ;;
    ?*) queue_not_cached "podman build: its runtime is $runtime" ;;
    *) why="\`podman info\` has failed: $(sed -n '$p' "$work/error")" && return 1 ;;
  esac
  queue_not_cached 'podman build with --isolation chroot: it starts no runtime'
  [ -z "$alive" ] || ! is_listening "${alive##*:}" ||
    queue_not_cached 'podman build with pasta as its network, while it uses the node on this machine: a step cannot reach its host'
  case $(podman --version </dev/null 2>/dev/null) in
    'podman version '[1-5].*) ;;
    *) queue_not_cached "rootless podman build: since version 6, the wrapper would override a user's own runtime" ;;
  esac
}

# Reports whether dockerd has the new PATH. The setup does not restart it, because that would stop its containers.
# Sets $ready.
check_docker_runtime() {
  daemon=$(systemctl show --property=MainPID docker.service </dev/null 2>/dev/null)
  if grep -qsF "PATH=$BUILDS/docker:" "/proc/${daemon#*=}/environ"; then
    record_cached 'docker build'
  else
    report_bypass incomplete "docker build, until you run \`sudo systemctl restart docker\`"
  fi
}

# Succeeds unless SELinux is enforcing, and its policy forbids a container to run FILE. This queries the kernel, because
# the machine may have no image with which to try. Debian's policy needs the label `container_ro_file_t`.
# Uses no variables.
selinux_lets_containers_run() ( # FILE
  cd /sys/fs/selinux && [ "$(cat enforce)" = 1 ] || exit 0
  policy=$(sed -n 's/^SELINUXTYPE=//p' /etc/selinux/config)
  container=$(cat /usr/share/containers/selinux/contexts "/etc/selinux/$policy/contexts/lxc_contexts" |
    sed -n 's/^process *= *"\(.*\)"/\1/p' | sed -n 1p)
  query="$container $(stat -c %C "$1") $(cat class/file/index)"
  allowed=$({ printf %s "$query" >&0 && cat; } <>access) || exit
  for permission in open read execute execute_no_trans; do
    [ $((0x${allowed%% *} >> ($(cat class/file/perms/$permission) - 1) & 1)) = 1 ] || exit
  done
) 2>/dev/null

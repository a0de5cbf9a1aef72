
# --- CI jobs, which are part of the family `builds`. A container gets the hooks only if it mounts $JOB_HOOKS.
# Nothing runs on the host for that, so the job's copy of the hooks includes a fixed list of nodes, their key and the exclusions.

JOB_HOOKS=$BUILDS/job
JOB_OPTIONS="--volume $JOB_HOOKS:/dev/.imirror:ro --env APT_CONFIG=/dev/.imirror/apt.conf \
--env BASH_ENV=/dev/.imirror/bash-env"

# Stages the directory that a job sees as /dev/.imirror.
# Reads $family, $HERE, $RUN. Sets $step_paths.
stage_job_hooks() {
  step_paths="s,$HERE,/dev/.imirror,g; s,$RUN,/dev/.imirror-run/client,g"
  for hook in $STEP_FILES; do
    case $hook in bash-env) content=job-env ;; imirror) content=job-imirror ;; *) content=$hook ;; esac
    stage_file "$JOB_HOOKS/$hook" 755 print_step_file "$content"
  done
  stage_file "$JOB_HOOKS/site" 644 print_job_site
  [ -z "$(print_exclusions)" ] || stage_file "$JOB_HOOKS/exclusions" 644 print_exclusions
}

# Prints the `key =` line for jobs, which cannot save a new key themselves. --status pins nothing.
# Reads $action, $work, $trusted_key.
print_pinned_key() {
  if [ "$action" = status ]; then
    [ -e "$root$HERE/site" ] && print_line "key = $(print_installed_key)"
  else
    [ -s "$work/site" ] && print_line "key = $trusted_key"
  fi
}

# Reads the variables of `print_pinned_key` and `print_job_nodes`.
print_job_site() {
  print_pinned_key && print_line 'fixed = true' && print_job_nodes | sed 's/^/node = /'
}

# Prints the nodes that a container can reach. Docker does not pass the host's hosts file on, so a name from that file is
# replaced with its addresses.
# Reads $nodes.
print_job_nodes() (
  for job_node in $nodes; do
    ! has_loopback_address "$job_node" || continue
    [ -n "$addresses" ] || print_line "$job_node"
    for address in $(print_line "$addresses" | tr , ' '); do
      case $address in *:*) print_line "[$address]:${job_node##*:}" ;; *) print_line "$address:${job_node##*:}" ;; esac
    done
  done
)

# Passes the instructions for CI jobs to PRINTER. Fails if the hooks for jobs are not installed.
# Reads $chosen.
describe_jobs() { # PRINTER
  is_listed builds "$chosen" && [ -e "$root$JOB_HOOKS/site" ] || return
  "$1" "To cache the packages of a CI job, give its container the volume $JOB_HOOKS:/dev/.imirror:ro,
and begin its script with this line:
  test ! -r /dev/.imirror/bash-env || . /dev/.imirror/bash-env
If the image sets neither variable itself, these options of \`docker run\` or \`podman run\` replace both steps. A script
that bash does not run, as on Alpine, still needs the line for apk and dnf.
  $JOB_OPTIONS"
}

# Names the command for a build host after a default setup, if this machine could be one.
# Reads $binary and $alive.
suggest_builds() {
  [ -n "$binary" ] && ! are_builds_requested && is_listed default "${requested:-default}" || return 0
  has_program podman dockerd && ! has_loopback_address "$alive" || return 0
  queue_suggestion "Also found: a container engine. To cache the packages of image builds and CI jobs, run:
  imirror-setup --family builds"
}

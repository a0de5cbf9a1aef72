
# === pacman: a wrapper passes pacman a configuration in which a node is the first server of each repository

FAMILIES="$FAMILIES pacman"
pacman_place=/etc/pacman.conf

# Stages the pacman wrapper script and the systemd drop-ins for PackageKit and pamac.
# Reads $root. Sets $place, $pacman.
pacman_files() {
  stage_wrapper pacman || return
  queue_note 'pacman bypasses the cache when it is run with --sysroot.'
  pacman=$place/pacman
  [ ! -d "$root/etc/PackageKit/alpm.d" ] || stage_service_copy packagekit pacman /etc/pacman.conf "$pacman --imirror="
  # Bind-mount a copy of the mirror list rather than pacman.conf: pamac saves pacman.conf by deleting it, which fails on
  # a bind mount.
  list=/etc/pacman.d/mirrorlist
  if [ -f "$root$list" ] &&
    stage_service_copy pamac-daemon pamac $list "$pacman --imirror-list=" '' $list /etc/pacman.conf "$RUN/pamac/mirrorlist"
  then
    queue_note "pamac uses the cache for the repositories in $list, except when it is run as root."
  elif [ -e "$root/usr/bin/pamac" ]; then
    queue_not_cached "pamac: pamac-daemon.service or $list is missing"
  fi
}

# Tests that the pacman wrapper runs, and reports which repositories a node serves.
# Sets $why if it fails.
pacman_check() {
  check_wrapper pacman 'pacman/7 libalpm/15'
}

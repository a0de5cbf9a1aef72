
# --- The imirror binary for build steps and CI jobs, which run their own relays. An image can have any C library, so a
# binary that is not static comes with the host's loader and libraries. The files have numbers for the same reason as
# $STEP_FILES.

# Stages the binary as number 0, its loader as number 1, and its libraries.
# Reads $family, $binary. Sets $last_library to the last number.
stage_container_binary() {
  last_library=-1
  for source in "$binary" $(print_loader_and_libraries); do
    list_file "$JOB_HOOKS/binary/imirror$((last_library += 1))"
    stage_change "$root$JOB_HOOKS/binary/imirror$last_library"
    readlink -f "$source" >"$work/$number.source" || fail_no_space
  done
}

# Reads $binary.
print_loader_and_libraries() {
  ldd "$binary" | sed -n -e 's/^[[:space:]]*\(\/[^ ]*\) .*/0 \1/p' -e 's/.* => \(\/[^ ]*\) .*/1 \1/p' | sort | cut -c 3-
} 2>/dev/null

# Prints the program that a container's hooks run as the imirror binary.
# Reads $last_library, $OURS.
print_binary_launcher() { # BINARY_DIRECTORY SETTINGS_DIRECTORY
  launch="exec $1/imirror0" library=1 libraries=''
  while [ $((library += 1)) -le "$last_library" ]; do libraries=$libraries${libraries:+:}$1/imirror$library; done
  [ "$last_library" = 0 ] || launch="LD_PRELOAD=$libraries exec $1/imirror1 $1/imirror0"
  cat <<END
#!/bin/sh
# $OURS; $SELF --undo deletes it.
[ "\$2" != relay ] || set -- "\$@" --directory $2
$launch "\$@"
END
}

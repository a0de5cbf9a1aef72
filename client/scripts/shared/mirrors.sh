
# --- Shared by all imirror shell programs: a repository's mirrors on the node. A hook turns the package manager's list
# into a longer one, and the package manager fails over as usual. Each entry has one of these kinds:
#   live      a mirror on the node, which redirects to the mirror for metadata that the mirror has not just confirmed
#   fallback  the mirror of a `live` entry itself
#   direct    a mirror that has no `live` entry
#   kept      the node's latest copy from any of these mirrors, which may be old
# Metadata thus follows the order of the mirrors, while a package is first sought on the node under all of them.
# If the node loses power during a command, pacman can lack a signature, and without a relay dnf and zypper wait for
# minutes. The next command works.

# The number of mirrors that get a `live` entry. apt/mirror_lists.pl has the same limit.
LIVE_ENTRIES_MAX=8
run_id=''
# If $kept_since is set, the node refuses a `kept` copy from before that Unix time. An older copy would replace the
# machine's own metadata, hide its updates, and let it downgrade. No copy at all goes to commands whose exit status says
# whether updates exist, to those that downgrade to whatever the metadata lists, and to services, which show no warning.
kept_since='' NO_OLD_COPY=9999999999999
# An old copy is unchecked if the machine had no metadata of its own to compare it with. It can be older than the
# installed packages, so no later command may downgrade to it. apk's hook gives it this modification
# time, which also makes the next refresh replace it.
UNCHECKED_COPY_TIME=1

# Runs `COMMAND KIND URL` for each entry of the translated list. Fails if no entry is on the node.
# Reads $is_signed, $run_id, $kept_since. Sets $node, $mirror and $position for COMMAND, and $why if it fails.
for_each_entry() { # COMMAND MIRROR…
  entry_command=$1 position=0 redirecting=' ' kept_mirrors=''
  shift
  # One query after another would cost a round trip for each mirror.
  if [ $# -gt 1 ] && is_cacheable "$1" "${is_signed:-}" && require_node "$1"; then look_up_mirrors "$@"; fi
  for mirror; do
    [ $((position += 1)) -le $LIVE_ENTRIES_MAX ] || break
    if ! may_request_from_node "$mirror" || ! live_at_node "$mirror"; then
      "$entry_command" direct "$mirror"
    else
      redirecting="$redirecting$position " kept_mirrors=$kept_mirrors/-or-/${at#*/-/live/}
      "$entry_command" live "$at"
    fi
  done

  position=0
  for mirror; do
    case $redirecting in *" $((position += 1)) "*) "$entry_command" fallback "$mirror" ;; esac
    [ $position -le $LIVE_ENTRIES_MAX ] || "$entry_command" direct "$mirror"
  done

  [ -n "$kept_mirrors" ] || return
  "$entry_command" kept "http://$node/-/kept/$run_id/${kept_since:+since-$kept_since/}${kept_mirrors#/-or-/}/-file-"
  return 0
}

offline_node=''
# Succeeds if an administrator has declared the site offline. The old copy then comes before the mirrors.
# Reads $node. Sets $offline_node, which caches the result.
is_site_offline() {
  [ -n "$node" ] || return
  if [ "${offline_node#?}" != "$node" ]; then
    offline_node=-$node
    case $(print_response 2 "http://$node/-/live/" </dev/null) in *[Ii]mirror-[Oo]ffline:*) offline_node=+$node ;; esac
  fi
  [ "$offline_node" = "+$node" ]
}

# Looks up the hosts of the first cacheable mirrors. The node must not learn the names of the others.
# Reads $is_signed. Sets the variables of `look_up_hosts`.
look_up_mirrors() { # MIRROR…
  url_number=0
  for mirror; do
    [ $((url_number += 1)) -le $LIVE_ENTRIES_MAX ] || break
    [ $url_number != 1 ] || set --
    ! is_cacheable "$mirror" "${is_signed:-}" || set -- "$@" "$mirror"
  done
  look_up_hosts "$@"
}

# Succeeds if URL may be requested from a node. The node is chosen when the first cacheable URL is found.
# Reads $is_signed. Sets $node, and $why if it fails.
may_request_from_node() { # URL
  is_cacheable "$1" "${is_signed:-}" && require_node "$1" && node_can_stand_in "$1"
}

# Maps a mirror to its `live` entry. Fails in the same cases as `at_node`.
# Reads $node. Sets $at, or $why if it fails.
live_at_node() { # MIRROR
  at_node "$1" || { why='unsupported URL scheme or format' && return 1; }
  at=http://$node/-/live${at#"http://$node"}
}

# Sets $run_id to a random number, under which the node records the old copies that it serves.
choose_run_id() {
  read -r run_id </proc/sys/kernel/random/uuid || run_id=$(od -An -N4 -tx4 /dev/urandom | tr -d ' ')
  run_id=${run_id%%-*}
} 2>/dev/null

# Prints the URL of each top-level metadata file of which a run has received an old copy. Fails without a response.
# Reads $node.
print_old_copies() { # RUN_ID
  run_report=$(exec_get 2 "http://$node/-/run/$1") || return
  [ -z "$run_report" ] || printf '%s\n' "$run_report" | sed -n 's/^kept \([!-~]*\)$/\1/p'
}

# Sets $latest_timestamp to the latest time in these repomd.xml files, or to nothing. `-` is standard input.
find_latest_timestamp() { # FILE…
  latest_timestamp=''
  # shellcheck disable=SC2013 # Each match is one word.
  for timestamp in $(exec grep -sho '<timestamp>[0-9]\{1,18\}' "$@"); do
    [ "${timestamp#*>}" -le "${latest_timestamp:-0}" ] || latest_timestamp=${timestamp#*>}
  done
}

# Succeeds if the repomd.xml in TEXT may replace metadata of the time $kept_since.
# Reads $kept_since. Sets $latest_timestamp.
is_recent_enough() { # TEXT
  latest_timestamp=$(printf '%s\n' "$1" | { find_latest_timestamp - && printf %s "$latest_timestamp"; })
  [ "${latest_timestamp:-0}" -ge "${kept_since:-0}" ]
}

# Reads $IMIRROR_CHECK.
print_stale_warning() { # NAME
  [ -n "${IMIRROR_CHECK:-}" ] || printf '%s\n' \
    "imirror: warning: $1 is unavailable, so an old copy of its metadata from the cache is used. Updates may be missing."
}

# --- zypper and apk cannot fail over, so their hooks try the entries for them. The setup's test does the same.

# Timeouts in seconds. The node normally redirects a request for a silent mirror within $NODE_TIMEOUT. libzypp gives a
# plugin 30 seconds, so no request that waits for a mirror may end later than $SEARCH_TIMEOUT after the search has begun.
NODE_TIMEOUT=10 UPSTREAM_TIMEOUT=5 SEARCH_TIMEOUT=26

# Finds the first entry that serves the top-level metadata file PATH, and fails if there is none.
# Reads $search_began_at if the caller has set it. Sets $working_kind, $working_url, $live_urls (the `live` entries from
# that mirror on), $first_live_url, the variables of `for_each_entry`, and $why unless the kind is `live`.
find_working_entry() { # PATH MIRROR…
  metadata_path=$1 working_kind='' working_url='' live_urls='' first_live_url='' node_error=''
  shift
  [ -n "$run_id" ] || choose_run_id
  read_uptime && search_deadline=$((${search_began_at:-$uptime} + SEARCH_TIMEOUT))
  for_each_entry try_entry "$@"
  why=${node_error:-${why:-}}
  [ -n "$working_kind" ]
}

# Tries one entry for `find_working_entry`, unless an earlier one works. A `live` entry is followed by its mirror, to
# which the node redirects.
# Reads $mirror, $position, $metadata_path. Sets the variables of `find_working_entry`, and $node_error.
try_entry() { # KIND URL
  case $working_kind:$1 in
    :live)
      first_live_url=${first_live_url:-$2} live_urls=$2
      # Silent name servers can use up the time before the first mirror, which only the node can then reach.
      if { [ "$2" = "$first_live_url" ] || has_time_for $NODE_TIMEOUT; } && node_serves "$2"; then
        working_kind=live working_url=$2
      else
        node_error=${node_error:-$why}
        try_entry direct "$mirror"
      fi
      ;;
    ?*:live) live_urls="$live_urls $2" ;;
    :direct) if has_time_for $UPSTREAM_TIMEOUT && mirror_serves "$2"; then working_kind=direct working_url=$2; fi ;;
    :kept)
      url_of_file "$2" "$metadata_path"
      if request 2 "$file_url"; then working_kind=kept working_url=$2; fi
      ;;
  esac
}

# Succeeds if a `live` entry serves the metadata. A response that is only slow is left to the package manager's own
# timeout, because a direct connection on a congested uplink would be no faster.
# Reads $node, $metadata_path, $run_id, $sends_early_requests, $after_refusal. Sets the variables of
# `request_metadata`.
node_serves() { # NODE_URL
  url_of_file "$1" "$metadata_path"
  if [ -n "${sends_early_requests:-}" ] && name_run_in early "$file_url" && [ "$url_with_run" != "$file_url" ]; then
    request_metadata "$url_with_run" && return
    # These statuses leave the result open until the `live` request.
    case $code in 409 | 503) "${after_refusal:-:}" ;; *) return 1 ;; esac
    name_run_in live "$file_url" && file_url=$url_with_run
  fi
  request_metadata "$file_url"
}

has_node_failed=''
# Succeeds if the node serves URL, or is still silent at the timeout. The exit statuses of curl and wget are lost in a
# pipe, so the duration tells a timeout from a closed connection.
# Sets the variables of `request`, and $has_node_failed if the node has refused or closed the connection, or has sent 404.
request_metadata() { # URL
  read_uptime && requested_at=$uptime
  request $NODE_TIMEOUT "$1" && return
  [ "$code" != 404 ] || has_node_failed=yes
  [ -z "$code" ] || return
  read_uptime
  if [ $((uptime - requested_at)) -lt $((NODE_TIMEOUT - 1)) ]; then
    has_node_failed=yes
    return 1
  fi
}

# Adds the run to a `live` URL, and leaves any other URL as it is. The node sets the response for an `early` URL aside,
# and gives it to the run's first request for the `live` one.
# Reads $node, $run_id. Sets $url_with_run.
name_run_in() { # early|live URL
  case $2 in
    "http://$node/-/live/"*) url_with_run=http://$node/-/$1/command-$run_id/${2#*/-/live/} ;;
    *) url_with_run=$2 ;;
  esac
}

# Succeeds if a mirror begins to send the metadata to this machine in time. The mark in the user agent keeps a node
# behind this machine's proxy from responding with an old copy. Only the package manager can test other schemes.
# Reads $metadata_path, $run_id, the variables of `run_curl`, and the proxy variables in the environment.
mirror_serves() { # MIRROR
  case $1 in http://* | https://*) ;; *) return 0 ;; esac
  ! is_site_offline || return
  url_of_file "$1" "$metadata_path"
  set -- "$user_agent imirror-run/$run_id" "$file_url"
  if command -v curl >/dev/null; then
    [ "$(run_curl -fL --connect-timeout 2 -m $UPSTREAM_TIMEOUT -r 0-0 -A "$@" | head -c 1 | wc -c)" = 1 ]
  elif [ -n "${https_proxy:-}${HTTPS_PROXY:-}" ] && [ "${2#https:}" != "$2" ] && ! wget --version >/dev/null 2>&1; then
    # BusyBox's wget cannot open a tunnel, so its failure would prove nothing.
    return 0
  else
    run_wget $UPSTREAM_TIMEOUT -q --spider -U "$@" </dev/null >/dev/null 2>&1
  fi
}

# Succeeds if a request of this duration would end in time.
# Reads $search_deadline.
has_time_for() { # SECONDS
  read_uptime && [ $((uptime + $1)) -le "$search_deadline" ]
}

# Sets $uptime to the seconds since this machine has started, or to 0 without /proc.
read_uptime() {
  IFS=. read -r uptime _ </proc/uptime || uptime=0
} 2>/dev/null

# Finds the URL on the node with which the setup tests a repository: the one that works, or else the one whose response
# explains why the repository bypasses the cache.
# Sets $file_url and the variables of `find_working_entry`.
find_url_to_check() { # PATH MIRROR…
  find_working_entry "$@"
  case $working_kind in live | kept) url_of_file "$working_url" "$1" ;; *) url_of_file "$first_live_url" "$1" ;; esac
}

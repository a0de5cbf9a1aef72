
# --- Shared by all imirror shell programs and by the setup script: the addresses of a host. If this machine gives a host
# another address than the node does, the node would download from another server. An entry in /etc/hosts is always
# compared. Addresses from DNS are compared only if this machine or the node has a private one, because the public
# addresses of a CDN vary between queries. apt/hosts.pl implements the same rule, and src/hosts_file.rs its first half.
#
# A lookup takes as long as the system's resolver allows, as it does for the package manager. The file dns-HOST holds the
# addresses to compare from the last successful lookup, which apply until the next one. If a lookup has timed out, the
# file begins with `silent`, and later commands do not wait for theirs. A change of resolv.conf invalidates the file.

HOSTS_FILE=/etc/hosts
# `read` makes a system call for each byte, so starting grep is faster for a file with more lines, such as a block list.
HOSTS_LINES_MAX=100
hosts_text='' hosts_lines=0 checked_hosts=' '
RESOLVER_FILE=/etc/resolv.conf
# Each looked-up host has a line with its name and the addresses to compare. Public addresses come after the word
# `public`.
dns_results=$newline

# Succeeds if the node can stand in for the servers of these URLs: the link to it protects them, and it confirms each
# address that this machine has to compare.
# Reads $node. Sets the variables of `look_up_hosts` and `compare_hosts`.
node_can_stand_in() { # URL…
  link_protects "$@" || return
  look_up_hosts "$@"
  compare_hosts "$@"
}

# Succeeds unless this machine has an address to compare for the host of a URL, and the node does not confirm it. Sends
# no further DNS queries.
# Reads $node, $dns_results. Sets $checked_hosts, which caches the results, and $why if it fails.
compare_hosts() { # URL…
  for checked_url; do
    find_host "$checked_url"
    case $checked_hosts in *" +$node/$checked_host "*) continue ;; esac
    find_addresses
    address_source="/etc/hosts has an address for"
    if [ -z "$addresses" ]; then
      address_source='DNS has a private address for'
      case $dns_results in *"$newline$checked_host "*) ;; *) continue ;; esac
      addresses=${dns_results#*"$newline$checked_host "} && addresses=${addresses%%"$newline"*}
      case $addresses in public,*) address_source='DNS has a public address for' ;; esac
      addresses=${addresses#public} && addresses=${addresses#,}
    fi

    case $checked_hosts in
      *" -$node/$checked_host "*) ;;
      *)
        if [ -z "$addresses" ] || node_confirms "/-/resolves/$checked_host?$addresses"; then
          checked_hosts="$checked_hosts+$node/$checked_host "
          continue
        fi
        checked_hosts="$checked_hosts-$node/$checked_host "
        ;;
    esac
    why="$address_source $checked_host, and the node does not confirm that it uses the same one"
    return 1
  done
}

# Looks up the hosts of the first URLs in parallel.
# Reads $node. Sets $dns_results and the variables of `find_addresses`.
look_up_hosts() { # URL…
  new_hosts=' ' url_number=0
  for checked_url; do
    [ $((url_number += 1)) -le "$LIVE_ENTRIES_MAX" ] || break
    find_host "$checked_url"
    case $checked_host in *[!a-z0-9._-]* | -* | *.onion) continue ;; *[a-z]*) ;; *) continue ;; esac
    case $dns_results$new_hosts in *"$newline$checked_host "* | *" $checked_host "*) continue ;; esac
    find_addresses
    [ -n "$addresses" ] || new_hosts="$new_hosts$checked_host "
  done
  [ "$new_hosts" != ' ' ] || return 0
  # shellcheck disable=SC2086
  dns_results=$dns_results$(print_lookups $new_hosts)$newline
}

# Prints the lines for $dns_results. The last host needs no further process. Call it in a subshell.
# Reads and sets the variables of `print_addresses_to_compare`.
print_lookups() { # HOST…
  while [ $# -gt 1 ]; do
    print_addresses_to_compare "$1" &
    shift
  done
  print_addresses_to_compare "$1"
}

# Prints a host's line for $dns_results, and updates the host's file.
# Reads $node, $offline_node, $RUN. Sets the variables of `query_resolver`.
print_addresses_to_compare() { # HOST
  # shellcheck disable=SC3067 # Every supported shell has -O.
  if [ -w "${RUN%/*}" ]; then
    record=$RUN/dns-$1
  elif [ -O "${XDG_RUNTIME_DIR:-}" ]; then
    record=$XDG_RUNTIME_DIR/imirror-client/dns-$1
  else
    record=/dev/null
  fi
  recorded='' has_record='' is_resolved='' silence=''
  # shellcheck disable=SC3013 # Every supported shell has -nt.
  if [ "$record" -nt "$RESOLVER_FILE" ] && IFS= read -r recorded <"$record"; then has_record=yes; fi
  addresses=${recorded#silent }

  if [ "${offline_node:-}" = "+$node" ]; then
    # Only a name server within the site can respond. It gets more time unless the last lookup has succeeded.
    case $has_record:$recorded in :* | *:silent*) limit=0.5 ;; *) limit=0.1 ;; esac
    query_resolver "$1" timeout $limit
    [ -z "$is_resolved" ] || save_lookup
  elif [ "$addresses" = "$recorded" ] || ! is_still_silent "$1" "$record"; then
    query_resolver "$1"
    if [ "$silence$addresses" != "$recorded" ] || [ "$is_resolved:$has_record" = yes: ]; then save_lookup; fi
  fi
  printf '%s %s\n' "$1" "$addresses"
} </dev/null 2>/dev/null

# Reads $record, $silence, $addresses.
save_lookup() {
  [ -d "${record%/*}" ] || mkdir "${record%/*}"
  printf '%s\n' "$silence$addresses" >"$record"
}

# Starts a lookup that outlives this command, and that deletes FILE if it succeeds. Succeeds unless that happens at once,
# as it does when a nearby name server is back. The lookup must not keep any of the caller's pipes open.
# Uses no variables.
is_still_silent() { # HOST FILE
  /bin/sh -c '(getent ahosts "$1" && rm -f "$2") & sleep 0.5' sh "$@" >/dev/null 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-
  [ -e "$2" ]
}

# Looks up a host with the system's resolver, which applies this machine's search domains. getent has one exit status for
# all failures, so the duration tells a timeout from a refusal.
# Reads $node. Sets $is_resolved and $addresses if the lookup succeeds, $silence to `silent ` after a timeout, and the environment.
query_resolver() { # HOST [WRAPPER…]
  silence=''
  ! is_left_to_proxy "$1" || export RES_OPTIONS="${RES_OPTIONS:-} timeout:1 attempts:2"
  read_uptime && lookup_began_at=$uptime
  if ! dns_response=$(name=$1 && shift && exec "$@" getent ahosts "$name"); then
    read_uptime
    [ $((uptime - lookup_began_at)) -lt 2 ] || silence='silent '
    return 0
  fi

  is_resolved=yes addresses='' public_addresses=''
  for_each_line "$dns_response" add_address
  if [ -z "$addresses" ] && node_confirms "/-/resolves/$1?private"; then addresses=public$public_addresses; fi
}

# Succeeds if a proxy resolves HOST for both HTTP and HTTPS. The package manager then waits for no name server.
# Reads $proxy and the proxy variables in the environment. Sets $domain.
is_left_to_proxy() { # HOST
  [ -n "${proxy:-}${all_proxy:-}${ALL_PROXY:-}${http_proxy:+${https_proxy:-}${HTTPS_PROXY:-}}" ] || return 1
  domain=$1.
  while [ -n "$domain" ]; do
    case ,${no_proxy:-${NO_PROXY:-}}, in ',*,' | *[,\ ]"${domain%.}",* | *[,\ *]".${domain%.}",*) return 1 ;; esac
    domain=${domain#*.}
  done
}

# Appends a comma and the address at the start of a line to the private or the public addresses, if it is new.
# Reads $line. Sets $addresses, $public_addresses.
add_address() {
  line=${line%%[[:space:]%]*} && line=${line#::ffff:}
  case $addresses$public_addresses, in *",$line,"*) return 0 ;; esac
  case $line in
    0.* | 10.* | 127.* | 169.254.* | 192.168.* | 172.1[6-9].* | 172.2[0-9].* | 172.3[01].*) ;;
    100.6[4-9].* | 100.[7-9][0-9].* | 100.1[01][0-9].* | 100.12[0-7].*) ;;
    :: | ::1 | f[cd]??:* | fe[89ab]?:*) ;;
    *) public_addresses=$public_addresses,$line && return 0 ;;
  esac
  addresses=$addresses,$line
}

# Sets $checked_host to the host of a URL or of HOST:PORT, in lower case.
find_host() { # URL
  checked_host=${1#*://} && checked_host=${checked_host%%[/?]*} && checked_host=${checked_host##*@}
  to_lower_case "${checked_host%:*}" && checked_host=$lower_case
}

# Looks up the host in /etc/hosts.
# Reads $checked_host. Sets $addresses, separated by commas, and $hosts_text and $hosts_lines, which cache a short file.
find_addresses() {
  addresses=''
  if [ "$hosts_lines" = 0 ] && [ -r "$HOSTS_FILE" ]; then
    while [ "$hosts_lines" -le $HOSTS_LINES_MAX ] && { read -r hosts_line || [ -n "$hosts_line" ]; }; do
      hosts_text=$hosts_text${hosts_line%%#*}$newline hosts_lines=$((hosts_lines + 1))
    done <"$HOSTS_FILE"
  fi
  [ "$hosts_lines" -le $HOSTS_LINES_MAX ] || hosts_text=$(grep -iwF -e "$checked_host" "$HOSTS_FILE")$newline
  case $hosts_text in *[[:space:]]"$checked_host"[[:space:]#]* | *[A-Z]*) ;; *) return 0 ;; esac
  to_lower_case "$hosts_text" && hosts_text=$lower_case
  addresses=$(for_each_line "$hosts_text" print_address_of_host) addresses=${addresses#,}
}

# Prints a comma and the address in a line of /etc/hosts, if that line names the host.
# Reads $line, $checked_host.
print_address_of_host() {
  line="${line%%#*} " line=${line#"${line%%[![:space:]]*}"}
  case $line in *[[:space:]]"$checked_host"[[:space:]]*) printf ,%s "${line%%[[:space:]]*}" ;; esac
}

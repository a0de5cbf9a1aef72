
# --- Shared by all imirror shell programs and by the setup script: the addresses of a host. If this machine gives a host
# another address than the node does, the node would download from another server. An entry in /etc/hosts is always
# compared. Addresses from DNS are compared only if this machine or the node has a private one, because the public
# addresses of a CDN vary between queries. apt/hosts.pl implements the same rule, and src/hosts_file.rs its first half.

HOSTS_FILE=/etc/hosts
# `read` makes a system call for each byte, so starting grep is faster for a file with more lines, such as a block list.
HOSTS_LINES_MAX=100
hosts_text='' hosts_lines=0 checked_hosts=' '
# The seconds that each name server gets. If none responds, this machine can download only through the node.
DNS_TIMEOUT=1 RESOLVER_FILE=/etc/resolv.conf
# Each looked-up host has a line with its name and the addresses to compare, or `silent` after a timeout. Public
# addresses come after the word `public`.
dns_results=$newline

# Succeeds unless this machine has an address to compare for the host of a URL, and the node does not confirm it.
# Reads $node. Sets the variables of `look_up_hosts` and `compare_hosts`.
node_resolves_alike() { # URL…
  look_up_hosts "$@"
  compare_hosts "$@"
}

# Like `node_resolves_alike`, but sends no further DNS queries.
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
      addresses=${addresses#silent} && addresses=${addresses#public} && addresses=${addresses#,}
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

# Looks up the hosts of the first URLs in parallel. After a timeout, this run sends no more queries.
# Reads $node. Sets $dns_results and the variables of `find_addresses`.
look_up_hosts() { # URL…
  case $dns_results in *" silent$newline"*) return 0 ;; esac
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
  count_name_servers
  dns_results=$dns_results$(for new_host in $new_hosts; do print_addresses_to_compare "$new_host" & done)$newline
}

# Sets $name_server_count to the number of name servers that the system's resolver tries, one after another.
count_name_servers() {
  name_server_count=0
  [ ! -r "$RESOLVER_FILE" ] || while read -r resolver_key _ || [ -n "$resolver_key" ]; do
    case $resolver_key:$name_server_count in nameserver:[012]) name_server_count=$((name_server_count + 1)) ;; esac
  done <"$RESOLVER_FILE"
  [ "$name_server_count" != 0 ] || name_server_count=1
}

# Prints a host's line for $dns_results. The system's resolver applies this machine's search domains.
# Reads $node, $name_server_count. Sets $addresses, $public_addresses.
print_addresses_to_compare() { # HOST
  addresses='' public_addresses=''
  dns_response=$(
    export RES_OPTIONS="timeout:$DNS_TIMEOUT attempts:2"
    exec timeout $((DNS_TIMEOUT * name_server_count)) getent ahosts "$1"
  )
  case $? in 124 | 143) addresses=silent ;; *) for_each_line "$dns_response" add_address ;; esac
  if [ -z "$addresses" ] && [ -n "$public_addresses" ] && node_confirms "/-/resolves/$1?private"; then
    addresses=public$public_addresses
  fi
  printf '%s %s\n' "$1" "$addresses"
} </dev/null 2>/dev/null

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

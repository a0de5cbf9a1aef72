
# --- Shared by all imirror shell programs and by the setup script: entries in /etc/hosts. If this machine gives a host
# another address than the node does, the node would download from another server. apt/hosts.pl and src/hosts_file.rs
# implement the same rule.

HOSTS_FILE=/etc/hosts
# `read` makes a system call for each byte, so starting grep is faster for a file with more lines, such as a block list.
HOSTS_LINES_MAX=100
hosts_text='' hosts_lines=0 checked_hosts=' '

# Succeeds unless /etc/hosts has an address for the host of a URL, and the node does not confirm that address. Without
# such an entry, no request is sent.
# Reads $node. Sets $checked_hosts, which caches the results, and $why if it fails.
node_resolves_alike() { # URL…
  for checked_url; do
    find_host "$checked_url"
    case $checked_hosts in
      *" +$node/$checked_host "*) continue ;;
      *" -$node/$checked_host "*) ;;
      *)
        find_addresses
        if [ -z "$addresses" ] || node_confirms "/-/resolves/$checked_host?$addresses"; then
          checked_hosts="$checked_hosts+$node/$checked_host "
          continue
        fi
        checked_hosts="$checked_hosts-$node/$checked_host "
        ;;
    esac
    why="/etc/hosts has an address for $checked_host, and the node does not confirm that it uses the same one"
    return 1
  done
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

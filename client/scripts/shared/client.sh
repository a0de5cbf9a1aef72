# --- Shared by all imirror shell programs and by the setup script: HTTP requests and choosing a node

HERE=/usr/local/lib/imirror
# Holds copies of package manager settings. /run/imirror is unsuitable: if this machine is also a node, that directory
# belongs to the node's user and is removed when the node stops.
RUN=/run/imirror-client
newline='
'
user_agent='' curl_options=''

# Downloads URL and prints the response body, bypassing any proxy. Fails on network and HTTP errors.
# Uses no variables.
get() { # SECONDS URL
  (exec_get "$@")
}

# Like `get`, but ends this process. A subshell, such as a command substitution, then needs no further process.
# Uses no variables.
exec_get() { # SECONDS URL
  ! command -v curl >/dev/null || exec curl -qgfs --noproxy '*' -m "$1" "$2"
  bypass_proxy "$2" && run_wget "$1" -q -O - "$2"
  exit
} </dev/null 2>/dev/null

# Runs curl with the package manager's user agent and options, and without the user's ~/.curlrc.
# Reads $user_agent, $curl_options.
run_curl() { # ARGUMENT…
  (exec_curl "$@")
}

# Like `run_curl`, but replaces this process.
# Reads $user_agent, $curl_options.
exec_curl() { # ARGUMENT…
  # shellcheck disable=SC2086
  exec curl -qgs $curl_options ${user_agent:+-A "$user_agent"} "$@"
} </dev/null 2>/dev/null

# Runs wget with a timeout, and without the user's ~/.wgetrc.
# Uses no variables.
run_wget() { # SECONDS ARGUMENT…
  wget_timeout=$1
  shift
  HOME=/nonexistent WGETRC='' timeout "$wget_timeout" wget "$@"
}

# Prints the response headers for URL with apt's own transport, because Debian's images have neither curl nor wget.
# Reads $user_agent.
print_headers_with_apt() ( # SECONDS URL
  download_directory=$(mktemp -d) || exit
  # apt downloads as this user, but only if that user can write the file.
  chown _apt "$download_directory"
  timeout "$1" /usr/lib/apt/apt-helper -qq -o Dir::Bin::Methods::http=/usr/lib/apt/methods/http \
    -o Debug::Acquire::http=1 -o Acquire::http::Proxy=DIRECT -o Acquire::http::AllowRedirect=0 -o Acquire::Retries=0 \
    -o "Acquire::http::User-Agent=$user_agent" download-file "$2" "$download_directory/file" 2>&1 |
    sed '1,/^Answer for/d'
  rm -rf "$download_directory"
)

# Makes curl and wget connect to URL directly. `no_proxy` is needed because /etc/wgetrc can also set a proxy.
# Sets the proxy variables in the environment, so call it in a subshell.
bypass_proxy() { # URL
  direct_host=${1#*://}
  direct_host=${direct_host%%/*}
  export http_proxy='' HTTP_PROXY='' all_proxy='' ALL_PROXY='' no_proxy="${direct_host%:*}"
}

# Adds a server's host to the value of a `no_proxy` variable, unless that value already lists it or is `*`.
# Sets $proxy_exceptions to the new value.
add_proxy_exception() { # HOST:PORT VALUE
  direct_host=${1%:*} && direct_host=${direct_host#[} && direct_host=${direct_host%]}
  case ,$2, in
    ',*,' | *,"$direct_host",*) proxy_exceptions=$2 ;;
    *) proxy_exceptions=$direct_host${2:+,$2} ;;
  esac
}

# Sends a request to the node with the package manager's user agent, because some upstream servers accept only known
# clients. Fails unless the status is 200. The request bypasses any proxy.
# Reads $node, $user_agent. Sets $answer (the start of the response), $code (its status), and $why if it fails.
request() { # SECONDS URL
  answer=$(print_response "$@" | head -c 65536 | tr -cd ' -~\n')
  find_status
  case $code:$answer in
    200:*) return 0 ;;
    :*) explain_silence "$@" ;;
    *'imirror; details="'*)
      why=${answer#*'imirror; details="'}
      why=${why%%\"*}
      # Drop the text after the semicolon, which is advice for the node's administrator.
      why="$node_name: ${why%%; *}"
      ;;
    *' (imirror)'*) why="$node_name responded with status $code" ;;
    # The node's entry in `Via` is missing. BusyBox's wget also omits all headers of an error.
    *) why="the request failed with status $code, possibly from a proxy or firewall on the way to $node_name" ;;
  esac
  return 1
}

# Like `request`, for a URL under /-/private/. A repository for which the node has no login bypasses it on purpose.
# Reads and sets the variables of `request`.
request_with_node_login() { # URL
  request $NODE_TIMEOUT "$1" && return
  case $code in
    307) why="$node_name does not offer its logins under this name. Set public_address on the node, or use its IP address" ;;
    403) why="$node_name has no login for it that this machine may use, and its own is never sent to a node" ;;
  esac
  return 1
}

# Prints the response for `request` with its headers. Call it in a subshell, which curl replaces.
# Reads $user_agent.
print_response() { # SECONDS URL
  bypass_proxy "$2"
  if command -v curl >/dev/null; then
    exec_curl -i -m "$1" "$2"
  elif ! command -v wget >/dev/null; then
    print_headers_with_apt "$@"
  elif wget --version | grep -q Wget2; then
    # wget2 ignores -S if the file goes to standard output.
    run_wget "$1" -q --save-headers --content-on-error --max-redirect 0 -U "$user_agent" -O - "$2"
  else
    # With this header, a `live` URL omits the target of its redirect. BusyBox's wget would follow it to a mirror that may
    # be silent, where its TLS helper outlives the timeout and keeps the output open. Other URLs could forward the header.
    case ${2#http://*/} in -/live/*) probe_option='--header=Imirror-Probe: 1' ;; *) probe_option='' ;; esac
    run_wget "$1" -qS -U "$user_agent" ${probe_option:+"$probe_option"} -O - "$2" 2>&1
  fi
} </dev/null 2>/dev/null

# Reads $answer. Sets $code to its HTTP status.
find_status() {
  code=${answer#*HTTP/* }
  code=${code%%[!0-9]*}
}

# The one test for the repositories of all package managers: succeeds if the node serves the file and stores it.
# Reads and sets the variables of `request`.
node_stores() { # URL
  request 20 "$1" || return
  # The node's own entry is the last one in the headers.
  case $(printf '%s\n' "$answer" | sed '/^ *$/,$d' | grep -i '^ *cache-status:' | sed '$!d;s/.*,//') in
    *fwd=bypass*)
      why="$node_name forwards the repository's metadata without storing it. The mirror forbids caching, or the node cannot \
write to its cache"
      return 1
      ;;
  esac
}

# Names the machine that is at fault after a request got no response. A node that responds to a probe was waiting for
# upstream. That probe is skipped after a short request, so that a node that is down delays a hook only once.
# Reads $node. Sets $why.
explain_silence() { # SECONDS URL
  why="$node_name does not respond"
  set -- "$1" "${2#"http://$node/"}"
  set -- "$1" "${2#-/list/*/}"
  set -- "$1" "${2#-/live/}"
  set -- "$1" "${2#HTTPS///}"
  case $2 in -/* | by-digest/* | http:*) return ;; esac
  [ "$1" -lt 10 ] || ! is_node "$node" || why="$node_name cannot reach ${2%%/*} within $1 seconds"
}

# The path used to probe a node. /-/health is unsuitable because it returns 503 when the disk is full, although the node
# still serves requests. With `?URL` appended, the probe fails if the node cannot reach that URL.
PROBE=/-/proxy.pac

# Succeeds if an imirror node responds at this address. Checks the response body, because on another network this
# address may belong to a server that accepts any request.
# Uses no variables.
is_node() { # HOST:PORT
  exec_get 2 "http://$1$PROBE" | grep -q FindProxyForURL
}

# Succeeds if the server responds to this machine, even if it refuses the request.
# Reads the proxy variables in the environment.
is_reachable() { # URL
  if command -v curl >/dev/null; then
    curl -qgs -m 2 -o /dev/null "$1"
  else
    # BusyBox's wget has no exit status for an HTTP error. A 5xx status can be a proxy's report of an outage.
    run_wget 2 -qS -O /dev/null "$1" 2>&1 | grep -q 'HTTP/[0-9.]* [2-4]'
  fi
} </dev/null 2>/dev/null

checked_proxy=''
# Succeeds if a manually configured proxy appears to be a node, possibly under another name. Such a proxy would prevent
# the fallback to upstream. Other proxy software also uses port 3142, so a proxy on that port counts as a node only if
# it responds like one or does not respond at all.
# Sets $proxy_address, and $checked_proxy, $checked_proxy_status and $is_proxy_up, which cache the most recent result.
is_node_proxy() { # PROXY_URL
  [ "$1" != "$checked_proxy" ] || return "$checked_proxy_status"
  checked_proxy=$1 checked_proxy_status=1 proxy_address=${1#http://} is_proxy_up=''
  proxy_address=${proxy_address%/}
  # A node needs no login, and every user could read the password in the arguments of the programs below.
  case $proxy_address in *@*) return 1 ;; esac
  if grep -qsxF -e "$proxy_address" "$HERE/nodes"; then
    checked_proxy_status=0
  elif [ "${proxy_address##*:}" = 3142 ]; then
    if is_node_proxy_up || ! is_reachable "http://$proxy_address/"; then checked_proxy_status=0; fi
  fi
  return "$checked_proxy_status"
}

# Succeeds if a node responds at the proxy that `is_node_proxy` has examined last. A repository that cannot be cached
# keeps such a proxy, because the machine may have no other internet access.
# Reads $proxy_address. Sets $is_proxy_up.
is_node_proxy_up() {
  [ -n "$is_proxy_up" ] || if is_node "$proxy_address"; then is_proxy_up=yes; else is_proxy_up=no; fi
  [ "$is_proxy_up" = yes ]
}

# The process with which the relay ends. A hook that runs for another process sets this to that process's ID.
relay_owner=$$
# $node is the address in the URLs for the node, and $node_name the node's own address.
node='' node_name='' is_relayed=''

# Chooses the node for this run, and fails if there is none. A machine with a site key reaches its node only through a
# relay, even if its imirror binary is broken. Any other machine uses plain HTTP and the fixed list in $HERE/nodes. URL is
# a repository that the package manager reaches without a proxy. If that repository's server is much nearer than any node,
# no node is used.
# Reads $HERE, $relay_owner, $IMIRROR_CHECK, $_imirror_relay and the proxy variables. Sets $is_relayed, $node_name, and
# $node, which is empty if it fails. Sets $login_node for `node_has_logins` if the node has no login for this machine,
# and $offline_node for `is_site_offline`.
find_node() { # [URL]
  node='' is_relayed=''
  if [ ! -e "$HERE/site" ]; then
    find_first_passing is_node <"$HERE/nodes" && node=$first_passing node_name=$first_passing
    return
  fi
  # A service has a relay of its own. See `service_relay` in the setup script.
  if [ -n "${_imirror_relay:-}" ]; then
    [ "$_imirror_relay" != none ] && is_node "$_imirror_relay" || return
    node=$_imirror_relay node_name='the node' is_relayed=yes
    return
  fi

  case ${IMIRROR_CHECK:-}${http_proxy:-}${https_proxy:-}${HTTPS_PROXY:-}${all_proxy:-}${ALL_PROXY:-}:${1:-} in
    :http://* | :https://*) server_of "$1" && set -- --server "$server" ;;
    *) set -- ;;
  esac
  # The relay has its own timeout, so this timeout only guards against a damaged binary.
  relay=$(exec timeout 5 "$HERE/imirror" client relay --owner "$relay_owner" "$@" </dev/null)
  case $relay in *[!]A-Za-z0-9.:\ [-]*) return 1 ;; 127.0.0.1:[0-9]*' '?*) ;; *) return 1 ;; esac
  node=${relay%% *} node_name=${relay#* } node_name=${node_name%% *} is_relayed=yes
  case $relay in *' '*' offline'*) offline_node=+$node ;; *) offline_node=-$node ;; esac
  case $relay in *' no-logins') login_node=-$node ;; esac
} 2>/dev/null

NO_PRIVATE_LINK='this machine reaches its node only over plain HTTP, which would take away the protection of HTTPS'

# Succeeds if the way to the node protects these URLs as well as their own scheme does, or the administrator has accepted
# plain HTTP with --no-binary.
# Reads $HERE, $is_relayed. Sets $why if it fails.
link_protects() { # URL…
  case $is_relayed:$* in :*https://*) [ -e "$HERE/plain-http" ] || { why=$NO_PRIVATE_LINK && return 1; } ;; esac
}

# Succeeds if the node confirms within two seconds that it can reach the upstream server.
# Reads the variables of `node_confirms`.
node_reaches() { # SCHEME://HOST[:PORT]
  node_confirms "$PROBE?$1/"
}

# Succeeds if the node responds to PATH with 200 within two seconds. The imirror binary starts faster than curl. Its
# other exit statuses mean that it cannot send the request, for example because an upgrade is replacing it.
# Reads $HERE, $node, $is_relayed.
node_confirms() { # PATH
  if [ -n "$is_relayed" ]; then
    "$HERE/imirror" client probe "$node" "$1"
    case $? in 0) return 0 ;; 3 | 5) return 1 ;; esac
  fi
  get 2 "http://$node$1"
} </dev/null >/dev/null 2>&1

has_chosen_node=''
# Chooses a node with `find_node` on the first call, and returns the same result on later calls.
# Sets $node, $has_chosen_node, and $why if it fails.
require_node() { # [URL]
  [ -n "$has_chosen_node" ] || find_node "${1:-}"
  has_chosen_node=yes
  [ -n "$node" ] || { why='no node responds' && return 1; }
}

# Runs TEST in parallel for batches of the input's lines, until a line passes.
# Sets $first_passing to the first such line in the order of the input. It is empty if the function fails.
find_first_passing() { # TEST
  parallel_test=$1 first_passing=''
  set --
  while [ $# -lt 128 ] && { read -r candidate || [ -n "$candidate" ]; }; do
    "$parallel_test" "$candidate" &
    set -- "$@" "$candidate" $!
  done
  [ $# -gt 0 ] || return
  while [ $# -gt 0 ]; do
    [ -z "$first_passing" ] || kill "$2"
    ! wait "$2" || first_passing=${first_passing:-$1}
    shift 2
  done
  [ -n "$first_passing" ] || find_first_passing "$parallel_test"
} >/dev/null 2>&1

# Runs COMMAND with each line of TEXT that is not empty as a further argument. This avoids `read`, which makes a system
# call for each byte.
# Uses no variables.
split_lines() { # TEXT COMMAND…
  case $- in *f*) glob_option=-f ;; *) glob_option=+f && set -f ;; esac
  split_text=$1 IFS=$newline
  shift
  # shellcheck disable=SC2086
  set -- "$@" $split_text
  unset IFS
  set "$glob_option"
  "$@"
}

# Sets $replaced to TEXT with each OLD replaced.
replace_all() { # TEXT OLD NEW
  replaced=''
  while :; do
    case $1 in *"$2"*) ;; *) break ;; esac
    replaced=$replaced${1%%"$2"*}$3
    set -- "${1#*"$2"}" "$2" "$3"
  done
  replaced=$replaced$1
}

# Runs COMMAND for each line of TEXT that is not empty, and stops if COMMAND fails.
# Sets $line.
for_each_line() { # TEXT COMMAND
  split_lines "$1" run_for_each_argument "$2"
}

# Sets $line.
run_for_each_argument() { # COMMAND ARGUMENT…
  line_command=$1
  shift
  for line; do "$line_command" || return; done
}

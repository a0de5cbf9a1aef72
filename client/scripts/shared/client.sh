# --- Shared by all imirror shell programs: choosing a node and mapping URLs to it

HERE=/usr/local/lib/imirror
# Holds copies of package manager settings. /run/imirror is unsuitable: if this machine is also a node, that directory
# belongs to the node's user and is removed when the node stops.
RUN=/run/imirror-client
user_agent=''

# Prints the configured nodes in order of preference, one HOST:PORT per line.
nodes() {
  cat "$HERE/nodes" 2>/dev/null
}

# Prints the response body, bypassing any proxy. Fails on network and HTTP errors.
get() { # SECONDS URL
  if command -v curl >/dev/null; then
    curl -qgfs --noproxy '*' -m "$1" "$2"
  else
    (use_proxy '' "$2" && exec timeout "$1" wget -q -O - "$2")
  fi
} </dev/null 2>/dev/null

# Sets the proxy, or disables it for URL. `no_proxy` is needed because wget's configuration can also set a proxy.
use_proxy() { # PROXY | '' URL
  export http_proxy="$1"
  [ -z "$1" ] || return 0
  direct_host=${2#*://}
  direct_host=${direct_host%%/*}
  export HTTP_PROXY='' all_proxy='' ALL_PROXY='' no_proxy="${direct_host%:*}"
}

# Sends a request to the node with the package manager's `$user_agent`, because some servers accept only known clients.
# Stores the start of the response in $answer and its status in $code. Fails unless the status is 200, and then stores
# the reason in $why.
# Without a PROXY argument, the proxy in the environment is ignored too.
request() { # SECONDS URL [PROXY]
  answer=$(
    case $#:${3:-} in 2:) use_proxy '' "$2" ;; 3:?*) use_proxy "$3" ;; esac
    if command -v curl >/dev/null; then
      curl -qgis -m "$1" -A "$user_agent" "$2"
    else
      timeout "$1" wget -qS -U "$user_agent" -O - "$2" 2>&1
    fi </dev/null 2>/dev/null | head -c 65536 | tr -cd ' -~\n'
  )
  code=${answer#*HTTP/* }
  code=${code%%[!0-9]*}
  case $code:$answer in
    200:*) return 0 ;;
    :*) why="$node does not respond${3:+ through the proxy}" ;;
    *'imirror; details="'*)
      why=${answer#*'imirror; details="'}
      why=${why%%\"*}
      # Drop the text after the semicolon, which is advice for the node's administrator.
      why="$node: ${why%%; *}"
      ;;
    *) why="$node responded with status $code" ;;
  esac
  return 1
}

# The path used to probe a node. /-/health is unsuitable because it returns 503 when the disk is full, although the node
# still serves requests. With `?URL` appended, the probe fails if the node cannot reach that URL.
PROBE=/-/proxy.pac

# Checks the response body, because on another network this address may belong to a server that accepts any request.
is_node() { # HOST:PORT
  get 2 "http://$1$PROBE" | grep -q FindProxyForURL
}

# Succeeds if the server responds, with any status.
reaches() { # URL
  if command -v curl >/dev/null; then
    curl -qgs -m 2 -o /dev/null "$1"
  else
    # wget exits with status 8 if the server returned an HTTP error.
    timeout 2 wget -q -O /dev/null "$1" || [ $? = 8 ]
  fi
} </dev/null 2>/dev/null

# Succeeds if a manually configured proxy appears to be a node, possibly under another name. Callers ignore such a
# proxy, because it would prevent the fallback to upstream. Other proxies also use port 3142, and they are kept as long
# as they respond.
# The most recent result is cached.
is_node_by_hand() { # PROXY_URL
  [ "$1" != "${by_hand:-}" ] || return "$is_by_hand"
  by_hand=$1 is_by_hand=1 server=${1#http://}
  server=${server%/}
  if nodes | grep -qxF -e "$server"; then
    is_by_hand=0
  elif [ "${server##*:}" = 3142 ]; then
    if is_node "$server" || ! reaches "http://$server/"; then is_by_hand=0; fi
  fi
  return "$is_by_hand"
}

# Probes all nodes in parallel, and sets $node to the most preferred one that responds within two seconds.
find_node() {
  answers=''
  for node in $(nodes); do
    is_node "$node" &
    answers="$answers $!"
  done
  for node in $(nodes); do
    answers=${answers# }
    asked=${answers%% *}
    answers=${answers#"$asked"}
    if wait "$asked"; then
      # shellcheck disable=SC2086
      [ -z "$answers" ] || kill $answers 2>/dev/null
      wait
      return 0
    fi
  done
  node=''
  return 1
} >/dev/null 2>&1

# Sets $at to the equivalent URL on the node. Fails if the URL is private or unsupported.
at_node() { # URL [list]
  ! is_private "$@" || return
  case $1 in
    *[[:space:]]*) return 1 ;;
    https://?*) at=http://$node/HTTPS///${1#https://} ;;
    http://?*)
      at=${1#http://}
      # Add the port to a host name without a domain, so that the node does not mistake it for a configured repository
      # name. `HTTPS` is exempt, because apt-cacher-ng and imirror clients write https:// as HTTPS///.
      case ${at%%/*} in *.* | *:* | HTTPS) ;; *) at=${at%%/*}:80${at#"${at%%/*}"} ;; esac
      at=http://$node/$at
      ;;
    *) return 1 ;;
  esac
}

# Sets $at to the base URL on the node that represents a metalink or mirror list. Fails in the same cases as `at_node`.
list_at_node() { # URL
  ! is_private "$1" list || return
  at=${1#*://}
  case $1 in
    http://*\?* | https://*\?*) at=http://$node/-/list/${1%%://*}/${at%%\?*}/-\?${at#*\?} ;;
    http://?* | https://?*) at=http://$node/-/list/${1%%://*}/$at/- ;;
    *) return 1 ;;
  esac
  # Commas separate base URLs, so keep only the first value of a comma-separated parameter.
  case $at in *,*) at=$(printf '%s' "$at" | sed 's/,[^&]*//g') ;; esac
}

# --- Private URLs, which are never sent to a node. See private_urls.txt for examples. apt.pl implements the same rule.

# Path components that look random but are public: digests, package directories, timestamps and the final file name.
PUBLIC_PARTS='/by-hash/[^/]*/[^/]*|/(guids|blobstore)/[^/]*|/[0-9]{8}T[0-9]{6}Z|/pool/.*|/[^/]*[.][^/]*$'
# Matches a change of character class, such as a letter followed by a digit. Tokens have many such changes; words have
# few.
CHANGE='([a-z][A-Z0-9]|[A-Z][0-9]|[0-9][A-Za-z])'
TOKENS="/priv/|/eyJ|[0-9a-f]{8}-[0-9a-f]{4}-|[A-Z2-7]{16}|[0-9a-f]{32}|(${CHANGE}[0-9A-Za-z_-]*){4}"

PRIVATE='its URL contains a user name, a query string or a token, which are never sent to a node'

# A secret in a query string cannot be recognised, so queries count as private. The exception is a mirror list URL that
# uses only these parameters, which select mirrors.
LIST_PARAMETERS='repo|arch|release|version|platform|section|source|debug|infra|content|protocol|country|cc|countme'

# Succeeds if the URL contains a user name, a query string, or a token in its path.
is_private() { # URL [list]
  private_rest=${1#*://}
  case ${private_rest%%[/?]*} in *@*) return 0 ;; esac
  case ${2:-}:$private_rest in
    list:*\?*) ! printf '%s\n' "${private_rest#*\?}" | tr '&' '\n' | grep -Eqv "^($LIST_PARAMETERS)=" || return 0 ;;
    *\?*) return 0 ;;
  esac
  case $private_rest in */*) ;; *) return 1 ;; esac
  private_rest=$(printf '%s\n' "/${private_rest#*/}" | sed -E -e 's/[?&=]/\//g' -e "s!$PUBLIC_PARTS!/!g")
  printf '%s\n' "$private_rest" | grep -Eq "$TOKENS" ||
    printf '%s\n' "$private_rest" | tr -c '0-9A-Za-z' '\n' | grep -E '.{12}' | grep -Ev '^[a-z]+[0-9]+[a-z]+$' | grep -Eq "$CHANGE.*$CHANGE"
}

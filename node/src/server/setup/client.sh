# --- Shared by our programs in sh: which node, and the URLs at which it has things

HERE=/usr/local/lib/imirror
# Copies of settings. On a machine that is a node, too, /run/imirror belongs to the node's user, and goes when the node stops.
RUN=/run/imirror-client
user_agent=''

nodes() { # one HOST:PORT a line, in order of preference
  cat "$HERE/nodes" 2>/dev/null
}

get() { # SECONDS URL: the answer on standard output, without any proxy; fails on errors
  if command -v curl >/dev/null; then
    curl -qgfs --noproxy '*' -m "$1" "$2"
  else
    (use_proxy '' "$2" && exec timeout "$1" wget -q -O - "$2")
  fi
} </dev/null 2>/dev/null

use_proxy() { # PROXY, or none and a URL: wget's own settings may name one, too
  export http_proxy="$1"
  [ -z "$1" ] || return 0
  direct_host=${2#*://}
  direct_host=${direct_host%%/*}
  export HTTP_PROXY='' all_proxy='' ALL_PROXY='' no_proxy="${direct_host%:*}"
}

# A request to the node as the package manager will make it: some servers serve only a `$user_agent` that they know. The beginning of the answer
# is in $answer, its status in $code. Fails for any other than 200, with the node's reason in $why.
request() { # SECONDS URL [PROXY]: without the third, not even the environment's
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
      # Behind the semicolon stands advice for the node's operator.
      why="$node: ${why%%; *}"
      ;;
    *) why="$node responded with status $code" ;;
  esac
  return 1
}

# A node whose disk is full still serves, but has status 503 at /-/health. With `?URL` this one fails if the node does not get there.
PROBE=/-/proxy.pac

is_node() { # HOST:PORT: another network may have something else at that address, which answers everything
  get 2 "http://$1$PROBE" | grep -q FindProxyForURL
}

reaches() { # URL: whatever the server answers
  if command -v curl >/dev/null; then
    curl -qgs -m 2 -o /dev/null "$1"
  else
    timeout 2 wget -q -O /dev/null "$1" || [ $? = 8 ] # the server answers with an error
  fi
} </dev/null 2>/dev/null

# A node that people have written by hand as the proxy, perhaps by another name than ours. It is asked in another way now, and nothing would
# go on without it. Other proxies have the same port: one of those stays as long as it answers.
is_node_by_hand() { # URL of a proxy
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

find_node() { # the first node that answers within two seconds, in $node. All are asked at once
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

at_node() { # URL [list]: the same at the node, in $at; fails for what must not reach a node, or is nothing that it fetches
  ! is_private "$@" || return
  case $1 in
    *[[:space:]]*) return 1 ;;
    https://?*) at=http://$node/HTTPS///${1#https://} ;;
    http://?*)
      at=${1#http://}
      # A name without a domain could be that of a repository in the node's settings. (apt-cacher-ng's clients write HTTPS:// so, and so do ours.)
      case ${at%%/*} in *.* | *:* | HTTPS) ;; *) at=${at%%/*}:80${at#"${at%%/*}"} ;; esac
      at=http://$node/$at
      ;;
    *) return 1 ;;
  esac
}

list_at_node() { # URL of a metalink or mirror list: the base URL at the node that stands for it, in $at; fails as `at_node` does
  ! is_private "$1" list || return
  at=${1#*://}
  case $1 in
    http://*\?* | https://*\?*) at=http://$node/-/list/${1%%://*}/${at%%\?*}/-\?${at#*\?} ;;
    http://?* | https://?*) at=http://$node/-/list/${1%%://*}/$at/- ;;
    *) return 1 ;;
  esac
  # A comma would end it among base URLs. Of several values the first will do.
  case $at in *,*) at=$(printf '%s' "$at" | sed 's/,[^&]*//g') ;; esac
}

# --- URLs that only their own server may see: private_urls.txt has examples. Ours in Perl has the same rule.

# Folders that look random, and are public: digests, packages, moments; and a file at the end.
PUBLIC_PARTS='/by-hash/[^/]*/[^/]*|/(guids|blobstore)/[^/]*|/[0-9]{8}T[0-9]{6}Z|/pool/.*|/[^/]*[.][^/]*$'
# From a letter to a digit, say. Words have few such changes, tokens many.
CHANGE='([a-z][A-Z0-9]|[A-Z][0-9]|[0-9][A-Za-z])'
TOKENS="/priv/|/eyJ|[0-9a-f]{8}-[0-9a-f]{4}-|[A-Z2-7]{16}|[0-9a-f]{32}|(${CHANGE}[0-9A-Za-z_-]*){4}"

PRIVATE='its URL contains a user name, a query string or a token, which are never sent to a node'

# Nobody can tell a secret in a query by its looks. Lists of mirrors need one; these are the parameters by which they choose mirrors.
LIST_PARAMETERS='repo|arch|release|version|platform|section|source|debug|infra|content|protocol|country|cc|countme'

is_private() { # URL [list]: has it a user name, a query, or a token in its path?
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

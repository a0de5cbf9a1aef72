
# --- Shared by the hooks for dnf and zypper: repositories for which the node has a login of its own. The node gets only
# a URL without secrets, and is used only while this machine's own login gets the same metadata from the vendor.

METADATA_BYTES_MAX=1048576

# Succeeds if a URL would be cacheable without its login.
# Reads the variables of `is_cacheable`. Sets $public_url to the URL without its user name, password and query.
is_cacheable_without_login() { # URL IS_SIGNED
  # If a password contains `/` or `?`, the text before that character would be mistaken for the host.
  case $1 in *[[:space:]\"\\#]* | https://*[/?]*@*) return 1 ;; https://?*/*) ;; *) return 1 ;; esac
  public_url=${1#https://} && public_url=${public_url#*@} && public_url=https://${public_url%%\?*}
  (is_cacheable "$public_url" "$2")
}

# Succeeds if the node's login gets the same repomd.xml as this machine's own. The node comes first, so that the vendor
# gets no request about a repository that the node cannot serve.
# Reads $node, $public_url, $IMIRROR_CHECK and the variables of `run_curl`. Sets $at, and $why if it fails.
node_login_works() { # URL [CERTIFICATE KEY]
  at=http://$node/-/private/${public_url#https://}
  url_of_file "$at" $REPOMD
  if ! read_metadata "$file_url" --noproxy '*' -m $NODE_TIMEOUT; then
    why='curl cannot download its metadata from the node'
    [ -z "${IMIRROR_CHECK:-}" ] || request_with_node_login "$file_url"
    return 1
  fi
  node_metadata=$metadata

  url_of_file "$1" $REPOMD
  why="this machine's own login does not get its metadata from the vendor. Check this machine's subscription"
  read_metadata "$file_url" -L --proto-redir =https -m $UPSTREAM_TIMEOUT ${2:+--cert "$2"} ${3:+--key "$3"} || return
  why="$node and this machine get different metadata from the vendor"
  [ "$metadata" = "$node_metadata" ]
}

# Downloads a file. curl reads the URL from its input, because other users can read a command line.
# Reads the variables of `run_curl`. Sets $metadata.
read_metadata() { # URL CURL_OPTION…
  metadata=$(
    # shellcheck disable=SC2086
    printf 'url = "%s"\n' "$1" | { shift && curl -qgfs $curl_options -A "${user_agent:-libdnf}" "$@" -K - && echo OK; } |
      head -c $METADATA_BYTES_MAX
  )
  case $metadata in *'<repomd'*OK) ;; *) return 1 ;; esac
} 2>/dev/null

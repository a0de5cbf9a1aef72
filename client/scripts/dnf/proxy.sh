
# --- dnf has one proxy for all URLs of a repository, and needs it for the fallback and for signing keys. Only libcurl's
# variable `no_proxy` can exempt the node. A caller that can set this variable for dnf passes `sets_no_proxy=yes` before
# the first section, and receives the value as `ID no_proxy VALUE`. Other callers bypass the cache.

# Makes curl use the repository's proxy and CA certificates.
# Reads the variables of `for_each_section`. Sets $proxy, $curl_options and the environment.
use_network_settings() {
  [ -z "$sslcacert" ] || export CURL_CA_BUNDLE="$sslcacert"
  [ "$sslverify" != 0 ] || curl_options=-k
  [ "$sslverifystatus" != 1 ] || curl_options="$curl_options --cert-status"
  [ -n "$proxy" ] || return 0
  if [ -n "$proxy_username" ]; then
    # The password goes into the environment, because other users can read a command line.
    proxy=${proxy%"${proxy#*://}"}$(percent_encode "$proxy_username"):$(percent_encode "$proxy_password")@${proxy#*://}
    case $proxy_auth_method in basic | digest | ntlm | negotiate) ;; *) proxy_auth_method=anyauth ;; esac
    curl_options="$curl_options --proxy-$proxy_auth_method"
  fi
  export http_proxy="$proxy" https_proxy="$proxy"
}

# Prints TEXT with every byte encoded for use in a URL.
# Uses no variables.
percent_encode() { # TEXT
  printf %s "$1" | od -An -v -tx1 | tr -d '\n' | tr ' ' %
}

# Succeeds if dnf would send the repository's requests for the node to a proxy.
# Reads $node, $proxy and the proxy variables. Sets $effective_proxy, and $proxy_exceptions to the `no_proxy` value that
# prevents this.
is_node_proxied() {
  effective_proxy=${proxy:-${http_proxy:-${all_proxy:-${ALL_PROXY:-}}}}
  add_proxy_exception "$node" "${no_proxy:-${NO_PROXY:-}}"
  [ -n "$effective_proxy" ] && [ "$proxy_exceptions" != "${no_proxy:-${NO_PROXY:-}}" ]
}

has_warned_of_proxy=''
# Succeeds unless dnf would send its requests for the node to a proxy, which cannot reach this machine's relay and must not
# learn the names in them. Prints a warning in that case, because only this run knows the proxy variables of its shell.
# Reads $sets_no_proxy and the variables of `is_node_proxied`. Sets $has_warned_of_proxy, and $why if it fails.
dnf_reaches_node() {
  [ -z "$sets_no_proxy" ] && is_node_proxied || return 0
  why="the proxy ${effective_proxy##*@} would get the requests for the node. Add ${node%:*} to no_proxy, or run \
imirror-setup in a root shell that has this proxy"
  [ -n "$has_warned_of_proxy${IMIRROR_CHECK:-}" ] ||
    printf 'imirror: warning: this run bypasses the cache, because %s.\n' "$why" >&2
  has_warned_of_proxy=yes
  return 1
}

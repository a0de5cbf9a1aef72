
# --- Repositories with a token get `plugin:imirror` URLs only at a site with logins. libzypp rebuilds its cache when the
# URLs change, so the node's last response is kept beside that cache, for users and for runs without a node.

LOGINS_MARKER=/var/cache/zypp/imirror-logins
has_asked_for_logins=''

# Succeeds if the resolver may try the node's login for URL. Its token must be its whole query, as for SLES.
# Reads $is_signed.
may_try_node_login() { # URL
  case $1 in *[@\&]* | *\?credentials=* | *\?auth=* | *\?ssl_* | *\?proxy*) return 1 ;; *\??*) ;; *) return 1 ;; esac
  is_cacheable_without_login "$1" "$is_signed" || return
  [ -n "$has_asked_for_logins" ] || (ask_for_logins)
  has_asked_for_logins=yes
  [ -e $LOGINS_MARKER ]
}

# Updates the marker if root runs a command that is meant to download. The resolver reuses the choice of the node.
# Reads $command, $IMIRROR_CHECK, $work, $public_url. Sets the variables of `find_node`.
ask_for_logins() {
  case ${IMIRROR_CHECK:+refresh}$command in
    refresh | ref | install | in | update | up | dist-upgrade | dup | patch | download) ;;
    list-updates | lu | list-patches | lp | patch-check | pchk) ;;
    *) return ;;
  esac
  [ -w /var/cache ] || return
  if [ -s /etc/sysconfig/proxy ] && [ -n "$(print_system_proxy_setting HTTPS_PROXY)" ]; then
    find_node
  else
    find_node "$public_url"
  fi || { true >"$work/gone" && return; }
  read_uptime && printf '%s %s %s\n' "$node" "$uptime" "$is_binary_working" >"$work/node"

  if node_has_logins; then mkdir -p "${LOGINS_MARKER%/*}" && true >$LOGINS_MARKER; else rm -f $LOGINS_MARKER; fi
}

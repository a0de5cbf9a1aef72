
# --- Repositories with a token get `plugin:imirror` URLs only at a site with logins. libzypp rebuilds its cache when the
# URLs change, so the node's last response is kept beside that cache, for users and for runs without a node.

LOGINS_MARKER=/var/cache/zypp/imirror-logins
login_url=''

# Succeeds if the resolver may try the node's login for URL. Its token must be its whole query, as for SLES.
# Reads $is_signed. Sets $login_url to the first such URL without its token, even if the site has no logins.
may_try_node_login() { # URL
  case $1 in *[@\&]* | *\?credentials=* | *\?auth=* | *\?ssl_* | *\?proxy*) return 1 ;; *\??*) ;; *) return 1 ;; esac
  is_cacheable_without_login "$1" "$is_signed" || return
  login_url=${login_url:-$public_url}
  [ -e $LOGINS_MARKER ]
}

# Updates the marker if root runs a command that is meant to download, and succeeds if the marker has changed.
# Reads $login_url, $command, $IMIRROR_CHECK and the variables of `needs_node_anyway`.
update_logins_marker() {
  [ -n "$login_url" ] && [ -w /var/cache ] || return
  case ${IMIRROR_CHECK:+refresh}$command in
    refresh | ref | install | in | update | up | dist-upgrade | dup | patch | download) ;;
    list-updates | lu | list-patches | lp | patch-check | pchk) ;;
    *) return 1 ;;
  esac
  if [ -e $LOGINS_MARKER ]; then
    (choose_node_for_resolver && ! check_for_logins) && rm -f $LOGINS_MARKER
  elif needs_node_anyway || start_login_check; then
    (choose_node_for_resolver && check_for_logins) && mkdir -p "${LOGINS_MARKER%/*}" && true >$LOGINS_MARKER
  else
    false
  fi
}

# Succeeds if zypper is going to refresh a public repository.
# Reads $selected, $command, $has_operands, $skips_refresh, $refresh_delay, $work.
needs_node_anyway() {
  [ "$selected" != "$newline" ] && [ -z "$skips_refresh" ] || return
  case $command:$has_operands in ref: | refresh:) return 0 ;; ref:* | refresh:*) return 1 ;; esac
  touch -d "$refresh_delay minutes ago" "$work/due" || return
  printf '%s' "${selected#"$newline"}" | {
    while IFS=$tab read -r alias query; do ! is_refresh_due "$alias" || exit 0; done
    exit 1
  }
}

# Chooses the node, and saves the choice so that the resolver does not repeat it.
# Reads $work, $login_url. Sets the variables of `find_node`.
choose_node_for_resolver() {
  if [ -s /etc/sysconfig/proxy ] && [ -n "$(print_system_proxy_setting HTTPS_PROXY)" ]; then
    find_node_for_run
  else
    find_node_for_run "$login_url"
  fi
}

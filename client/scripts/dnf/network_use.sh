
# --- Predicts whether dnf is about to download anything. If it is not, the hook sends no request and changes no
# setting, so dnf finds its own cache and root's under their usual names. STAGE says when the hook is called:
#   loading     dnf is about to load the metadata. The hook is called again before it downloads packages
#   configured  dnf may load the metadata. The hook is called again before it downloads the packages of a transaction
#   packages    that second call
#   (empty)     dnf may do anything, and there is no second call

# Succeeds if the repositories must be mapped to a node now.
# Reads $sections, $IMIRROR_CHECK. Sets the variables of `classify_command`.
is_download_due() { # PROCESS STAGE
  [ -z "${IMIRROR_CHECK:-}" ] || return 0
  classify_command "$1"
  case $2:$command_kind in
    *:urls | configured:local | :local) return 1 ;;
    loading:* | configured:other | configured:query | :query)
      is_metadata_missing=''
      for_each_section check_cached_metadata
      [ -n "$is_metadata_missing" ]
      ;;
  esac
}

# Sets $is_metadata_missing if dnf would download the repository's metadata.
check_cached_metadata() {
  [ -n "$is_metadata_missing" ] || has_usable_metadata || is_metadata_missing=yes
}

# Succeeds unless dnf would download the repository's metadata.
# Reads the variables of `for_each_section`.
has_usable_metadata() {
  url=${metalink:-${mirrorlist:-${baseurl%%[, ]*}}}
  case $enabled:$url in 1:file:*) return 0 ;; 1:?*) ;; *) return 0 ;; esac
  expire_unconfirmed_metadata
  find_url_hash "$url"
  directory=$id-$url_hash
  is_cache_usable "$cachedir/$directory" || { is_root_cache_shared && is_cache_usable "$system_cachedir/$directory"; }
}

# Succeeds if dnf is about to request repomd.xml from the repository's first mirror. With a metalink, it does that only
# after an update.
# Reads $stage, $list, $list_key, $IMIRROR_CHECK and the variables of `classify_command` and `for_each_section`.
is_repomd_request_due() {
  [ -z "${IMIRROR_CHECK:-}$is_timer" ] && [ "${list:+$list_key}" != metalink ] || return
  # Without root, dnf5 rejects some commands only after it has called the hook.
  [ "$stage" != configured ] || [ -w /etc ] || return
  needs_certain_expiry=yes
  case $stage:$loads_repositories:$is_refreshing in
    configured:yes:yes) ;;
    configured:yes: | loading:*) ! has_usable_metadata ;;
    *) return 1 ;;
  esac
}

# Succeeds if this is a user's dnf5, which starts from a copy of root's metadata. dnf 4 passes no $system_cachedir.
# Reads $cachedir, $system_cachedir.
is_root_cache_shared() {
  [ "${system_cachedir:-$cachedir}" != "$cachedir" ]
}

# Succeeds if dnf will use the metadata in DIRECTORY without a request. These are the rules of libdnf and libdnf5.
# Metadata that is about to expire counts as expired, unless $needs_certain_expiry is set.
# Reads the variables of `for_each_section`.
is_cache_usable() { # DIRECTORY
  set +f
  set -- "$1" "$1"/repodata/*primary*
  set -f
  [ -e "$2" ] && [ -e "$1/$REPOMD" ] && has_optional_metadata "$1/repodata" || return
  [ "$sync" != lazy ] || return 0
  [ "$sync" != expired ] && [ ! -e "$1/attrs/expired" ] || return
  case $metadata_expire in -1) return 0 ;; '' | *[!0-9]*) [ -n "${needs_certain_expiry:-}" ] || return ;; esac
  if [ -n "${needs_certain_expiry:-}" ]; then
    ! { read_age "$2" && [ "$age" -gt "$metadata_expire" ]; }
    return
  fi
  read_age "$2" && [ $((age / 60)) -lt $((metadata_expire / 60)) ] && ! is_configured_after "$2"
} 2>/dev/null

# Succeeds if REPODATA has each optional index that dnf is going to load and that the repository offers.
# Reads $optional_metadata_types.
has_optional_metadata() { # REPODATA
  for index in filelists other updateinfo; do
    case $optional_metadata_types in *$index* | *all*) ;; *) continue ;; esac
    set +f
    set -- "$1" "$1"/*"$index"*
    set -f
    [ -e "$2" ] || while read -r repomd_line || [ -n "$repomd_line" ]; do
      case $repomd_line in *"type=\"$index\""*) return 1 ;; esac
    done <"$1/repomd.xml"
  done
  return 0
}

# Succeeds if the repository's .repo file is newer than FILE.
# Reads $id, $reposdir.
is_configured_after() { # FILE
  metadata_file=$1 IFS=', '
  set +f --
  for repo_directory in $reposdir; do set -- "$@" "$repo_directory"/*.repo; done
  set -f
  unset IFS
  for file; do
    # shellcheck disable=SC3013 # Every supported shell has -nt.
    if [ "$file" -nt "$metadata_file" ] && grep -qF "[$id]" "$file"; then return 0; fi
  done
  return 1
}


# --- The zypper wrapper queries zypper for its repositories and their signature settings, and copies the .repo files.
# Each copy lists `plugin:imirror?…` URLs, which the imirror resolver handles, before the repository's own URLs.
# libzypp tries the next URL when one fails. The URLs are the same whether or not a node responds, because libzypp
# rebuilds its cache when the first URL changes.

tab='	'

# Runs a zypper subcommand and prints its XML output.
# Reads $program, $root, $release.
query_zypper() ( # ZYPP_CONF|'' COMMAND…
  conf=$1
  shift
  exec_as_caller LC_ALL=C ${conf:+"ZYPP_CONF=$conf"} "$program" --non-interactive --xmlout ${root:+--root "$root"} \
    ${release:+--releasever "$release"} "$@"
) 2>/dev/null </dev/null

# Lists zypper's repository services and repositories. Refreshes the services first if the command would. The later
# zypper run cannot do that, because the copied .repo files are detached from their services. Fails if a service fails,
# so that zypper runs with the original files and reports the error itself.
# Reads $skips_refresh, $refreshes_services, $is_forced, $root. Sets $listing.
list_repositories() {
  ! load_listing || return 0
  listing=$(query_zypper '' services --with-repos --uri) || return
  case $listing in *'<service '*) ;; *) save_text "$listing" && return ;; esac
  # zypper refreshes only for root.
  [ -z "$skips_refresh" ] && [ -w "$root/etc/zypp" ] || return 0

  case $listing in *'<message type="error">'*) return 1 ;; esac
  [ -n "$refreshes_services" ] || has_unrefreshed_service || return 0
  listing=$(query_zypper '' refresh-services ${is_forced:+--force}) || return
  case $listing in *'<message type="error">'*) return 1 ;; esac
  listing=$(query_zypper '' services --with-repos --uri)
}

# Succeeds if zypper has listed a service without its automatic refresh.
# Reads $listing.
has_unrefreshed_service() {
  pattern='^<service alias="\([^" ]*\)".* enabled="1" autorefresh="1".* type="ris".*'
  for service in $(printf '%s\n' "$listing" | sed -n "s/$pattern/\\1/p"); do
    case $listing in *"Refreshing service &apos;$service&apos;"*) ;; *) return 0 ;; esac
  done
  return 1
}

# --- Starting zypper twice would double the time of a short command, so zypper's repository listing is saved until a
# file that it depends on changes. The listing is not saved if there are repository services, because the command that
# lists them is also needed to refresh them.

# Succeeds if the saved repository listing is still valid. If options, variables or settings make libzypp read other
# files than the usual ones, no listing is loaded or saved.
# Reads $program, $root, $release, $settings, $imirror_caller. Sets $listing and the variables of `load_saved_text`.
load_listing() {
  [ -z "$root$release${IMIRROR_CHECK:-}" ] || return
  case $imirror_caller in *' ZYPP'*) return 1 ;; esac
  case $settings in *configdir* | *reposdir* | *servicesdir* | *varsdir*) return 1 ;; esac
  load_saved_text zypper-listing "$program" /usr/lib*/libzypp.so.* /usr/lib/*-linux-*/libzypp.so.* \
    /etc/products.d/* /usr/lib/zypp/plugins/services/* /etc/zypp/*.conf /etc/zypp/*.d/* \
    /run/zypp/*.conf /run/zypp/*.d/* /usr/etc/zypp/*.conf /usr/etc/zypp/*.d/* && listing=$saved_text
}

# --- Selecting the repositories that can be cached

# Sets $selected to one line per cacheable repository: its alias, a tab, and `url=URL` or `list=URL`. Sets $excluded
# to the reasons why the other repositories are not cached, and $services to the aliases of the repository services.
# $further_urls gets a line for each base URL after a repository's first: the alias, a tab, and the URL.
# $autorefreshed gets the aliases of the repositories that zypper refreshes automatically.
# Reads $listing, $root, $HOME, $skips_signatures.
select_repositories() {
  selected=$newline excluded='' services=$newline further_urls='' alias='' bases='' credentials=''
  autorefreshed=$newline
  [ ! -f "$HERE/bases" ] || bases=$newline$(cat "$HERE/bases")$newline
  for file in "$root/etc/zypp/credentials.cat" "${HOME:-/root}/.zypp/credentials.cat"; do
    [ ! -f "$file" ] || credentials="$credentials $(sed -n 's/^[[:space:]]*\[\([^]?]*:[^]?]*\).*/\1/p' "$file")"
  done
  set -f
  for_each_line "$listing" parse_listing_line
  set +f
}

# Handles one line of zypper's XML. $alias is empty outside a repository, and once the repository has been excluded.
# Reads $line, $bases, $skips_signatures. Sets $alias, $query, $is_signed, $selected, $excluded, $services,
# $autorefreshed.
parse_listing_line() {
  case $line in
    '<service '*' type="ris"'*) read_attribute alias && services=$services$text$newline ;;
    '<repo '*' enabled="1" '*)
      read_attribute alias
      alias=$text query='' is_signed=yes
      case $line in *' autorefresh="1"'*) autorefreshed=$autorefreshed$alias$newline ;; esac
      case $skips_signatures$line in yes* | *' repo_gpgcheck="0" pkg_gpgcheck="0"'*) is_signed='' ;; esac
      for list in metalink mirrorlist; do
        case $line in *" $list="*) read_attribute $list && check_url list "$text" ;; esac
      done
      base=${bases#*"$newline$alias="}
      [ "$base" = "$bases" ] || check_url url "${base%%"$newline"*}"
      ;;
    '<repo '*) alias='' ;;
    '<url>'*)
      text=${line#<url>}
      decode_entities "${text%</url>}" && check_url url "$text"
      ;;
    '</repo>')
      [ -z "$alias" ] || [ -z "$query" ] || selected=$selected$alias$tab$query$newline
      alias=''
      ;;
  esac
  return 0
}

# Finds the value of an XML attribute.
# Reads $line. Sets $text.
read_attribute() { # NAME
  text=${line#*" $1=\""}
  decode_entities "${text%%\"*}"
}

# Sets $text to TEXT with its XML entities decoded.
decode_entities() { # TEXT
  text=$1
  case $1 in
    *\&*) text=$(printf '%s\n' "$1" | sed "s/&lt;/</g; s/&gt;/>/g; s/&quot;/\"/g; s/&apos;/'/g; s/&amp;/\\&/g") ;;
  esac
}

# Sets $text to TEXT, percent-encoded for use as a query parameter.
encode_parameter() { # TEXT
  text=$1
  case $1 in *[]%\&[]*) text=$(printf '%s\n' "$1" | sed 's/%/%25/g; s/&/%26/g; s/\[/%5B/g; s/]/%5D/g') ;; esac
}

# Checks one URL of the current repository. The repository bypasses the cache if any of its URLs is not cacheable.
# Reads $is_signed. Sets $repository_name, and $query, $further_urls, or $alias and $excluded.
check_url() { # url|list URL
  [ -n "$alias" ] || return 0
  repository_name=$alias
  plain_url=$2
  [ "$1" = list ] || split_proxy_query "$2"
  # Signatures would not help a repository with a password, so the password is the reason to report.
  if [ "$1$query" = url ] && ! has_password "$2" && may_try_node_login "$2"; then
    query=$1=$2
  elif ! is_cacheable "$plain_url" "$is_signed" "$1" && { [ "$why" != "$UNSIGNED" ] || ! has_password "$2"; }; then
    exclude_repository "$why"
  elif has_password "$2"; then
    exclude_repository 'its host requires a password, which is never sent to a node'
  elif [ -z "$query" ]; then
    query=$1=$2
  elif [ "${query%%=*}" = url ]; then
    further_urls=$further_urls$alias$tab$plain_url$newline
  fi
}

# Excludes the current repository from caching.
# Sets $excluded, and clears $alias and $query.
exclude_repository() { # REASON
  excluded="$excluded$alias: $1$newline" alias='' query=''
}

# Succeeds if zypper has saved credentials that match the URL.
# Reads $credentials.
has_password() { # URL
  for saved in $credentials; do
    case $1 in "${saved%%://*}://${saved#*://*@}"* | "$saved"*) return 0 ;; esac
  done
  return 1
}

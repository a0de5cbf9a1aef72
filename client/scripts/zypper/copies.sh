
# --- Copying zypper's configuration

RESOLVER=/usr/lib/zypp/plugins/urlresolver/imirror

# Prints the configuration as libzypp merges it, without comments. Of several files with the same name, only the first
# is read.
# Uses no variables.
print_settings() { # ROOT|''
  for directory in "$1/etc" "$1/run" "$1/usr/etc"; do
    [ ! -f "$directory/zypp/zypp.conf" ] || { sed -n '/^[^#]/p' "$directory/zypp/zypp.conf" && break; }
  done
  drop_ins=''
  for directory in "$1/etc" "$1/run" "$1/usr/etc"; do
    for file in "$directory"/zypp/zypp.conf.d/*.conf; do
      [ ! -f "$file" ] || drop_ins="$drop_ins${file##*/} $file$newline"
    done
  done
  [ -z "$drop_ins" ] || printf %s "$drop_ins" | sort -s -u -k 1,1 | while read -r _ file; do
    echo && sed -n '/^[^#]/p' "$file"
  done
}

# Reads libzypp's settings.
# Sets $settings, $repositories_directory, $services_directory, $connections, $default_pkg_gpgcheck, $refresh_delay.
read_settings() {
  repositories_directory=/etc/zypp/repos.d services_directory=/etc/zypp/services.d
  connections=5 refresh_delay=10 default_pkg_gpgcheck=''
  settings=$(print_settings '')
  for_each_line "$settings" parse_setting
}

# Handles one line of zypp.conf.
# Reads $line. Sets the variables of `read_settings`.
parse_setting() {
  split_key_and_value
  case $key:$value in
    reposdir:?*) repositories_directory=$value ;;
    servicesdir:?*) services_directory=$value ;;
    pkg_gpgcheck:*) default_pkg_gpgcheck=$value ;;
    *:*[!0-9]*) ;;
    download.max_concurrent_connections:?*) connections=$value ;;
    repo.refresh.delay:?*) refresh_delay=$value ;;
  esac
}

# Splits a `KEY = VALUE` line and removes the white space around both parts.
# Reads $line. Sets $key, $value.
split_key_and_value() {
  key=${line#"${line%%[![:space:]]*}"} value=${line#*=}
  key=${key%%[[:space:]=]*} value=${value#"${value%%[![:space:]]*}"}
  value=${value%"${value##*[![:space:]]}"}
}

# Copies zypp.conf and the .repo files into $work, and points the copies to a node. Fails if no repository can be
# cached.
# Reads $work and the variables of `parse_arguments`. Sets those of `read_settings` and `select_repositories`.
copy_settings() {
  selected=$newline excluded=''
  read_settings
  list_repositories && select_repositories || return
  ! update_logins_marker || select_repositories
  [ "$selected" != "$newline" ] || return
  # With --root, libzypp reads the repositories under that root, but most settings from the host. Older libzypp versions
  # need the directories of the copies to exist both on the host and under that root.
  # shellcheck disable=SC2174 # Only the directories of this run are private.
  { [ -z "$root" ] && [ -d "$work/repos.d" ]; } ||
    mkdir -p -m 700 "$root$work" "$work/repos.d" "$work/services.d" "$root$work/repos.d" "$root$work/services.d" ||
    return
  [ -z "$root" ] || print_settings "$root" >"$root$work/zypp.conf" || return
  printf '%s\n[main]\nreposdir = %s\nservicesdir = %s\n' "$settings" "$work/repos.d" "$work/services.d" \
    >"$work/zypp.conf" || return
  read_proxy
  for file in "$root$repositories_directory"/*.repo; do
    copy_repo_file <"$file" >"$root$work/repos.d/${file##*/}" || return
  done
  [ "$selected" != "$newline" ] && { [ -z "$root" ] || query_zypper "$work/zypp.conf" repos | grep -q '<repo '; }
} 2>/dev/null

# Examines the proxy that libzypp reads from /etc/sysconfig/proxy. If that proxy is a node, the copied .repo files
# can disable it with $proxy_setting. Otherwise the file $work/proxy tells imirror's URL resolver that zypper reaches
# its servers through a proxy.
# Reads $work. Sets $proxy_setting.
read_proxy() {
  proxy_setting=''
  [ -f /etc/sysconfig/proxy ] || return 0
  grep -q '^HTTPS\{0,1\}_PROXY=.*[[:alnum:]]' /etc/sysconfig/proxy || return 0
  proxy=$(print_system_proxy_setting HTTP_PROXY)
  if [ -n "$proxy" ] && is_node_proxy "$proxy"; then
    proxy_setting=proxy=_none_$newline
  elif [ "$(print_system_proxy_setting PROXY_ENABLED)" != no ]; then
    true >"$work/proxy"
  fi
}

# Reads a .repo file from standard input and prints the modified copy.
# Reads $services, $default_pkg_gpgcheck. Sets the variables of `print_section`.
copy_repo_file() {
  alias='' body=''
  while IFS= read -r line || [ -n "$line" ]; do
    split_key_and_value
    case $key in
      \[*)
        print_section
        alias=${line#*\[}
        alias=${alias%%\]*}
        body='' has_keys='' has_type='' pkg_gpgcheck=$default_pkg_gpgcheck repo_gpgcheck='' path=''
        ;;
      type) if [ "$value" = NONE ]; then continue; else has_type=yes; fi ;;
      gpgkey) has_keys=yes ;;
      pkg_gpgcheck) pkg_gpgcheck=$value ;;
      repo_gpgcheck) repo_gpgcheck=$value ;;
      path) path=$value ;;
      service) case $services in *"$newline$value$newline"*) continue ;; esac ;;
    esac
    body=$body$line$newline
  done
  print_section
}

# Prints one section of a .repo file, with `plugin:imirror` URLs before the repository's own URLs if the repository can
# be cached.
# Reads $alias, $body, $has_keys, $has_type, $pkg_gpgcheck, $repo_gpgcheck, $path, $proxy_setting. Sets $query,
# $selected, $excluded.
print_section() {
  # The section header must come first.
  printf '%s' "${body%%"$newline"*}${body:+$newline}"
  query=${selected#*"$newline$alias$tab"} last_urls=''
  if [ -n "$alias" ] && [ "$query" != "$selected" ]; then
    query=${query%%"$newline"*}
    split_proxy_query "${query#*=}"
    url=$plain_url repository_name=$alias
    # If package signatures are off and metadata signatures are not explicitly required, the user may have accepted
    # unsigned metadata, so treat the repository as unsigned.
    is_signed=yes
    is_on "${pkg_gpgcheck:-1}" || is_on "$repo_gpgcheck" || is_signed=''
    if [ -z "$is_signed" ] && ! is_cacheable "$url" '' "${query%%=*}"; then
      selected=${selected%%"$newline$alias$tab"*}$newline${selected#*"$newline$alias$tab$query$newline"}
      exclude_repository "$why"
      disable_dead_proxy
    else
      printf '%s' "$proxy_setting"
      save_further_urls
      find_own_metadata "$alias"
      printf '%s\t%s\n' "$url" "$own_metadata/$REPOMD" >>"$work/own-metadata"
      if [ -n "$has_type" ]; then
        print_base_urls
      elif is_known_rpm_md; then
        echo type=rpm-md && print_base_urls
      fi
    fi
  elif [ -n "$alias" ]; then
    case $newline$excluded in *"$newline$alias: "*) disable_dead_proxy ;; *) printf '%s' "$proxy_setting" ;; esac
  fi
  printf '%s' "${body#*"$newline"}$last_urls"
}

# Passes the current repository's further base URLs to the URL resolver. They are not part of the `plugin:` URL, because
# libzypp rebuilds its cache when that changes.
# Reads $further_urls, $alias, $url, $is_signed, $work. Sets $url_count.
save_further_urls() {
  url_count=1 rest=$newline$further_urls
  while [ "${rest#*"$newline$alias$tab"}" != "$rest" ]; do
    rest=${rest#*"$newline$alias$tab"} url_count=$((url_count + 1))
    printf '%s\t%s\t%s\n' "$url" "${rest%%"$newline"*}" "$is_signed" >>"$work/further-urls"
  done
}

# Prints the line that disables zypper's proxy for a repository that cannot be cached, if that proxy is a node that is
# down.
# Reads $proxy_setting.
disable_dead_proxy() {
  [ -z "$proxy_setting" ] || is_node_proxy_up || printf '%s' "$proxy_setting"
}

# Succeeds if the repository is known to have the type `rpm-md`. Without an explicit type, libzypp would detect a
# `plugin:` URL as a plain directory of packages.
# Reads $alias, $root, $query.
is_known_rpm_md() {
  find_own_metadata "$alias"
  [ -e "$own_metadata/$REPOMD" ] || resolves_to_node
}

# Reads $root. Sets $own_metadata to the directory in which libzypp caches a repository's metadata.
find_own_metadata() { # ALIAS
  replace_all "$1" / _
  own_metadata=$root/var/cache/zypp/raw/$replaced
}

# Runs imirror's URL resolver plugin for the current repository, as libzypp would. Succeeds if the result is a URL on
# the node.
# Reads $query, $work. Sets $at.
resolves_to_node() {
  at=$(printf 'RESOLVEURL\n%s:%s\n\n' "${query%%=*}" "${query#*=}" |
    ZYPP_CONF=$work/zypp.conf "$RESOLVER" | tr -d '\0')
  at=${at##*"$newline"}
  at=${at%[?&]proxy=_none_}
  [ -f "$work/node" ] && read -r node _ <"$work/node" && [ "$at" != "${at#http://"$node"/}" ]
}

# Prints the `baseurl` and `gpgkey` lines that make libzypp get a repository's URL from imirror's URL resolver plugin.
# Reads $query, $url, $url_count, $proxy_query, $connections, $has_keys, $path. Sets $last_urls to the lines that must
# follow the repository's own URLs.
print_base_urls() {
  encode_parameter "$query"
  printf 'baseurl=plugin:imirror?%s\n' "$text"
  # libzypp uses a different base URL for each parallel connection if it can, so list the resolver once per connection
  # for each mirror.
  number=1
  while [ "$number" -lt $((connections * (url_count < LIVE_ENTRIES_MAX ? url_count : LIVE_ENTRIES_MAX))) ]; do
    number=$((number + 1))
    printf ' plugin:imirror?again=%s&%s\n' "$number" "$text"
  done
  # These URLs keep libzypp from requesting openSUSE's mirrors itself. A `mirrorlist` key would not be the same: while
  # that list is unreachable, libzypp warns and requests it again for each package.
  find_host "$url"
  case $url_count:${query%%=*}:$checked_host in
    1:url:download.opensuse.org | 1:url:cdn.opensuse.org)
      for number in 1 2 3 4 5 6 7 8; do
        last_urls="${last_urls}baseurl=plugin:imirror?mirror=$number&$text$newline"
      done
      ;;
  esac
  # libzypp looks for the signing key under the first base URL, so set the upstream location explicitly.
  directory=${path#/} && url_of_file "$url$proxy_query" "${directory:+${directory%/}/}$REPOMD.key"
  case $has_keys$query in url=*) printf 'gpgkey=%s\n' "$file_url" ;; esac
}

# Succeeds if libzypp reads VALUE as true.
# Uses no variables.
is_on() { # VALUE
  case $1 in 1* | [yY]* | [tT]* | [aA]* | [oO][nN]*) ;; *) return 1 ;; esac
}

# Deletes the temporary copies of zypper's configuration that this run has made.
# Reads $work, $root.
remove_copies() {
  rm -rf "$work" "$root$work"
  [ -z "$root" ] || rmdir "$root${work%/*}" 2>/dev/null
}


# --- The zypper wrapper queries zypper for its repositories and their signature settings, and copies the .repo files.
# Each copy lists `plugin:imirror?…` URLs, which the imirror resolver handles, before the repository's own URLs. libzypp
# tries the next URL when one fails. The URLs are the same whether or not a node responds, because libzypp rebuilds its
# cache when the first URL changes.

UNSIGNED='its packages are not signed: only HTTPS protects them'
RESOLVER=/usr/lib/zypp/plugins/urlresolver/imirror
newline='
'
tab=$(printf '\t')

# Parses zypper's arguments. Sets $apart if the run must use the original files.
options() { # ARGUMENTS
  command='' unchecked='' apart='' is_current='' release='' top=''
  while [ $# -gt 0 ]; do
    case $command$1 in
      --releasever=*) release=${1#*=} ;;
      --releasever) release=$2 ;;
      --no-refresh) is_current=yes ;;
      --installroot=*) has_no_settings "${1#*=}" || apart=yes ;;
      --installroot) has_no_settings "$2" || apart=yes ;;
      --root=*) top=${1#*=} ;;
      --root | -R)
        top=$2
        [ $# = 1 ] || shift
        ;;
      -R*) top=${1#-R} ;;
      --reposd-dir* | -D* | --no-remote | --disable-* | --help | -h | --version | -V) apart=yes ;;
      --config | -c | --userdata | --table-style | -s | --cache-dir | -C | --raw-cache-dir | --solv-cache-dir | --pkg-cache-dir | --plus-repo | \
        -p | --plus-content)
        [ $# -gt 1 ] || return
        shift
        ;;
      # zypper accepts abbreviated option names.
      *--no-g* | *--allow-u*) unchecked=yes ;;
      -*) ;;
      *) command=${command:-$1} ;;
    esac
    # `refresh --services` makes services rewrite their repositories, so it needs the original files.
    case $command:$1 in ref*:--services | ref*:-s* | ref*:-[!-]*s*) apart=yes ;; esac
    case $1 in --releasever | --installroot) [ $# = 1 ] || shift ;; esac
    shift
  done
  top=${top%/}
}

# Succeeds if ROOT has no libzypp settings. libzypp looks for solver settings in ROOT under the path of the copied
# zypp.conf, so it would miss them.
has_no_settings() { # ROOT
  ! cat "$1"/etc/zypp/zypp.conf "$1"/usr/etc/zypp/zypp.conf "$1"/etc/zypp/zypp.conf.d/* 2>/dev/null | grep -q '^ *[a-z]'
}

# Succeeds for subcommands that only read or refresh repositories. Subcommands that edit repositories, and `zypper
# shell`, need the original files.
reads_repositories() {
  case $apart$command in
    refresh | ref | install | in | remove | rm | autoremove | arm | removeptf | rmptf | verify | ve | source-install | si | \
      install-new-recommends | inr | update | up | list-updates | lu | patch | list-patches | lp | dist-upgrade | dup | patch-check | pchk | \
      search | se | info | if | patch-info | pattern-info | product-info | patches | pch | packages | pa | pkg | patterns | pt | products | pd | \
      what-provides | wp | download | source-download | licenses) ;;
    *) return 1 ;;
  esac
}

# Runs a zypper subcommand and prints its XML output.
ask() { # COMMAND…
  LC_ALL=C "$program" --non-interactive --xmlout ${top:+--root "$top"} ${release:+--releasever "$release"} "$@" 2>/dev/null </dev/null
}

# Stores the list of repositories in $listed. Refreshes the services first if zypper has not done so, because the copied
# repositories belong to no service and would not be updated.
list_repositories() {
  listed=$(ask services --with-repos --uri) || return
  [ -z "$is_current" ] || return 0
  for service in $(printf '%s\n' "$listed" | sed -n 's/^<service alias="\([^" ]*\)".* enabled="1" autorefresh="1".* type="ris".*/\1/p'); do
    case $listed in
      *"Refreshing service &apos;$service&apos;"*) ;;
      *)
        ask refresh-services >/dev/null
        listed=$(ask services --with-repos --uri)
        return
        ;;
    esac
  done
}

# Sets $chosen to one line per cacheable repository: its alias, a tab, and the query for the resolver. Sets $left to the
# reasons why the other repositories are not cached.
choose() {
  chosen=$newline left='' services=$newline alias='' bases=$newline$(cat "$HERE/bases" 2>/dev/null)$newline
  while IFS= read -r line; do
    case $line in
      '<service '*) [ "${line%type=\"ris\"*}" = "$line" ] || services=$services$(attribute alias)$newline ;;
      '<repo '*)
        alias='' question=''
        case $line in *' enabled="1" '*) ;; *) continue ;; esac
        alias=$(attribute alias) signed=yes list=''
        case $line in *' repo_gpgcheck="0" pkg_gpgcheck="0"'*) signed='' ;; esac
        [ -z "$unchecked" ] || signed=''
        for list in metalink mirrorlist; do
          case $line in *" $list="*) consider list "$(attribute $list)" ;; esac
        done
        base=${bases#*"$newline$alias="}
        [ "$base" = "$bases" ] || consider url "${base%%"$newline"*}"
        ;;
      '<url>'*)
        url=${line#<url>}
        [ -z "$alias" ] || consider url "$(unescape "${url%</url>}")"
        ;;
      '</repo>') [ -z "$alias" ] || [ -z "$question" ] || chosen=$chosen$alias$tab$question$newline ;;
    esac
  done <<END
$listed
END
}

# Prints the value of an XML attribute in $line.
attribute() { # NAME
  value=${line#*" $1=\""}
  unescape "${value%%\"*}"
}

# Decodes XML entities.
unescape() { # TEXT
  case $1 in
    *\&*) printf '%s\n' "$1" | sed -e 's/&lt;/</g' -e 's/&gt;/>/g' -e 's/&quot;/"/g' -e "s/&apos;/'/g" -e 's/&amp;/\&/g' ;;
    *) printf '%s\n' "$1" ;;
  esac
}

# Checks one URL of a repository. The first URL is the one sent to the node, but any unsuitable URL excludes the
# repository.
consider() { # url|list URL
  case $signed:$2 in
    :https:*) why=$UNSIGNED ;;
    *:http://* | *:https://*)
      if is_private "$2" "$1"; then
        why=$PRIVATE
      elif has_password "$2"; then
        why='its server requires a password, which is never sent to a node'
      else
        [ -n "$question" ] || question=$1=$(encode "$2")
        return
      fi
      ;;
    *) why='unsupported URL scheme or format' ;;
  esac
  leave
}

# Excludes the current repository from caching, for the reason in $why.
leave() {
  left=$left$alias:\ $why$newline
  alias=''
}

# Succeeds if zypper has saved credentials that match the URL.
has_password() { # URL
  while IFS= read -r saved; do
    case $saved in \[*://*\]) saved=${saved#\[} saved=${saved%%\]*} ;; *) continue ;; esac
    saved=${saved%%\?*}
    case $1 in "${saved%%://*}://${saved#*://*@}"* | "$saved"*) return ;; esac
  done <<END
$(cat "$top/etc/zypp/credentials.cat" "${HOME:-/root}/.zypp/credentials.cat" 2>/dev/null)
END
  return 1
}

# --- Copying the configuration

# Prints the configuration as libzypp merges it. Of several files with the same name, only the first is read.
settings() { # [ROOT]
  for folder in "$1/etc" "$1/run" "$1/usr/etc"; do
    [ ! -f "$folder/zypp/zypp.conf" ] || { cat "$folder/zypp/zypp.conf" && break; }
  done
  for folder in "$1/etc" "$1/run" "$1/usr/etc"; do
    for file in "$folder"/zypp/zypp.conf.d/*.conf; do [ ! -f "$file" ] || printf '%s\n' "${file##*/} $file"; done
  done | sort -s -u -k 1,1 | while read -r _ file; do echo && cat "$file"; done
}

# Prints the value of a setting in the copied zypp.conf.
setting() { # NAME
  sed -n "s/^ *$1 *= *//p" "$work/zypp.conf" | tail -n 1
}

# Copies the configuration into $work. Fails if no repository can be cached.
copy_settings() {
  list_repositories && choose || return
  # With --root, libzypp reads the repositories under that root, but most settings from the host. Older versions need
  # the same directories in both places.
  mkdir -p "$work/repos.d" "$work/services.d" "$top$work/repos.d" "$top$work/services.d" || return
  settings "$top" >"$top$work/zypp.conf" && settings '' >"$work/zypp.conf" || return
  direct=''
  ! has_node_as_proxy || direct=proxy=_none_$newline
  repositories=$(setting reposdir) real_services=$(setting servicesdir) connections=$(setting download.max_concurrent_connections) pkg_default=$(setting pkg_gpgcheck)
  for file in "$top${repositories:-/etc/zypp/repos.d}"/*.repo; do
    copy_repositories <"$file" >"$top$work/repos.d/${file##*/}" || return
  done
  printf '\n[main]\nreposdir = %s\nservicesdir = %s\n' "$work/repos.d" "$work/services.d" >>"$work/zypp.conf" && [ "$chosen" != "$newline" ] || return
  [ -z "$top" ] || ZYPP_CONF=$work/zypp.conf ask repos | grep -q '<repo '
}

# Succeeds if the proxy that libzypp reads from /etc/sysconfig/proxy is a node.
has_node_as_proxy() {
  proxy=$(sed -n 's/^HTTP_PROXY="\{0,1\}\([^"]*\).*/\1/p' /etc/sysconfig/proxy)
  [ -n "$proxy" ] && is_node_by_hand "$proxy"
} 2>/dev/null

# Reads a .repo file from standard input and prints the modified copy.
copy_repositories() {
  alias='' body=''
  while IFS= read -r line || [ -n "$line" ]; do
    case $line in
      \[*\]*)
        copy_repository
        alias=${line#\[}
        alias=${alias%%\]*}
        body='' keys='' kind='' pkg=$pkg_default repo='' path=''
        ;;
      type*=*NONE*) continue ;;
      type*=*) kind=yes ;;
      gpgkey*=*) keys=yes ;;
      pkg_gpgcheck*=*) pkg=${line#*=} ;;
      repo_gpgcheck*=*) repo=${line#*=} ;;
      path*=*) path=${line#*=} ;;
      service*=*)
        service=${line#*=}
        case $services in *"$newline${service# }$newline"*) continue ;; esac
        ;;
    esac
    body=$body$line$newline
  done
  copy_repository
}

copy_repository() {
  # The section header must come first.
  printf '%s' "${body%%"$newline"*}${body:+$newline}"
  [ -z "$alias" ] || printf '%s' "$direct"
  question=${chosen#*"$newline$alias$tab"}
  if [ -n "$alias" ] && [ "$question" != "$chosen" ]; then
    question=${question%%"$newline"*}
    case $question in
      *=https:*)
        # Exclude the repository if package signatures are off and metadata signatures are not explicitly required. The
        # user may have accepted unsigned metadata.
        if is_off "$pkg" && ! is_on "$repo"; then
          chosen=${chosen%%"$newline$alias$tab"*}$newline${chosen#*"$newline$alias$tab$question$newline"}
          why=$UNSIGNED question=''
          leave
        fi
        ;;
    esac
    if [ -n "$question" ] && { [ -n "$kind" ] || is_rpm_md; }; then base_urls; fi
  fi
  printf '%s' "${body#*"$newline"}"
}

# Prints `type=rpm-md` if the repository is known to have that type. Without an explicit type, libzypp would detect a
# `plugin:` URL as a plain directory of packages.
is_rpm_md() {
  if [ ! -e "$top/var/cache/zypp/raw/$alias/repodata/repomd.xml" ]; then
    resolve
    case $at in http://"$(cat "$work/node")"/*) ;; *) return 1 ;; esac
  fi 2>/dev/null
  echo type=rpm-md
}

# Passes $question to the resolver as libzypp would, and stores the resulting URL in $at.
resolve() {
  at=$(printf 'RESOLVEURL\n%s:%s\n\n' "${question%%=*}" "$(decode "${question#*=}")" | ZYPP_CONF=$work/zypp.conf "$RESOLVER" | tr '\0' '\n' | sed -n 3p)
  at=${at%[?&]proxy=_none_}
}

base_urls() {
  printf 'baseurl=plugin:imirror?%s\n' "$question"
  # libzypp uses a different base URL for each parallel connection if it can, so list the resolver once per connection.
  number=1
  while [ "$number" -lt "${connections:-5}" ]; do
    number=$((number + 1))
    printf ' plugin:imirror?again=%s&%s\n' "$number" "$question"
  done
  # libzypp looks for the signing key under the first base URL, so set the upstream location explicitly.
  case $keys$question in
    url=*) printf 'gpgkey=%s%s/repodata/repomd.xml.key\n' "$(decode "${question#url=}")" "${path:+/${path#/}}" ;;
  esac
}

# Percent-encodes TEXT for use as a query parameter.
encode() { # TEXT
  case $1 in
    *[]%\&[]*) printf '%s\n' "$1" | sed -e 's/%/%25/g' -e 's/&/%26/g' -e 's/\[/%5B/g' -e 's/]/%5D/g' ;;
    *) printf '%s\n' "$1" ;;
  esac
}

decode() { # TEXT
  case $1 in
    *%*) printf '%s\n' "$1" | sed -e 's/%5B/[/g' -e 's/%5D/]/g' -e 's/%26/\&/g' -e 's/%25/%/g' ;;
    *) printf '%s\n' "$1" ;;
  esac
}

is_on() {
  case ${1# } in 1* | [yY]* | [tT]* | [aA]* | [oO][nN]*) ;; *) return 1 ;; esac
}

is_off() {
  case ${1# } in '') return 1 ;; *) ! is_on "$1" ;; esac
}

remove_copies() {
  rm -rf "$work" "$top$work"
  [ -z "$top" ] || rmdir "$top${work%/*}" 2>/dev/null
}

# --- The `--imirror` report, for the setup script and for troubleshooting

show() {
  printf '%s' "${chosen#"$newline"}" | while IFS=$tab read -r alias question; do
    resolve 2>"$work/why"
    folder=${at%%\?*}
    case $at in
      http://"$(cat "$work/node")"/*) printf '#+ %s %s\n' "$alias" "${folder%/}/repodata/repomd.xml${at#"$folder"}" ;;
      *) printf '#- %s: %s\n' "$alias" "$(cat "$work/why")" ;;
    esac
  done
  printf '%s' "$left" | sed 's/^/#- /'
}

# --- Copies for a service that uses libzypp. They exist while the service runs, and the service can enable or disable
# repositories in them.

enabled() { # ZYPP_CONF
  ZYPP_CONF=$1 LC_ALL=C "$program" --xmlout repos 2>/dev/null </dev/null | sed -n 's/^<repo alias="\([^"]*\)".* enabled="\([01]\)".*/\2 \1/p'
}

# Creates the copies and writes FILE, which the service reads as its zypp.conf.
begin_service() { # FILE
  # systemd runs this again if the service is started while it is already running. Keep the existing copies in that
  # case.
  [ ! -s "$work/enabled" ] || return 0
  # Skip the refresh of repository services, so that starting the service does not wait for any server.
  is_current=yes
  rm -rf "$work"
  mkdir -p "${1%/*}" && mkdir -m 700 "$work" && copy_settings && enabled "$work/zypp.conf" >"$work/enabled" || return
  # The service's working directory is $work, so paths under /proc/self/cwd resolve to the copies. Package scripts read
  # the same file but run in /, so they change the original directories.
  repositories=${repositories:-/etc/zypp/repos.d} real_services=${real_services:-/etc/zypp/services.d}
  mkdir -p "$work${repositories%/*}" "$work${real_services%/*}" && ln -s "$work/repos.d" "$work$repositories" &&
    ln -s "$work/services.d" "$work$real_services" &&
    { settings '' && printf '\n[main]\nreposdir = /proc/self/cwd%s\nservicesdir = /proc/self/cwd%s\n' "$repositories" "$real_services"; } >"$1"
}

end_service() {
  [ -s "$work/enabled" ] && cd / || return 0
  # The service often exits because a zypper process is waiting for the lock. These commands change no packages, so they
  # can ignore the lock.
  export ZYPP_READONLY_HACK=1
  enabled "$work/zypp.conf" | grep -vxF -f "$work/enabled" >"$work/changed"
  # Keep the files that the service has added. They are the ones without a `plugin:imirror` URL.
  folder=$(settings '' | sed -n 's/^ *reposdir *= *//p' | tail -n 1)
  find "$work/repos.d" -name '*.repo' -newer "$work/enabled" | while IFS= read -r file; do
    [ -e "${folder:=/etc/zypp/repos.d}/${file##*/}" ] || grep -q plugin:imirror "$file" || cp "$file" "$folder"
  done
  while read -r is_enabled alias; do
    if [ "$is_enabled" = 1 ]; then change=--enable; else change=--disable; fi
    "$program" --non-interactive modifyrepo $change "$(unescape "$alias")" </dev/null
  done <"$work/changed"
  rm -rf "$work"
}

find_program zypper
case $1 in
  --imirror)
    export IMIRROR_CHECK=yes
    make_run_folder zypper && { copy_settings || :; } && show
    rm -rf "$work"
    exit 0
    ;;
  --imirror=*)
    work=$RUN/packagekit
    begin_service "${1#*=}"
    exit
    ;;
  --imirror-end)
    work=$RUN/packagekit
    end_service
    exit
    ;;
esac
options "$@"
if [ -z "$ZYPP_CONF" ] && [ "$(id -u)" = 0 ] && [ -x $RESOLVER ] && [ -s "$HERE/nodes" ] && reads_repositories && make_run_folder zypper; then
  if ! copy_settings; then
    remove_copies
  elif [ -n "$top" ]; then
    export ZYPP_CONF="$work/zypp.conf"
    # Clean up now. No later run would remove the copies from another root, which may become an image.
    run_and_wait "$program" "$@"
    remove_copies
    exit "$status"
  else
    # This path resolves only in the current process, which becomes zypper. Package scripts inherit the variable, but
    # the repositories and services that they add must go into the original directories.
    ours=/proc/self/task/$$/root$work/zypp.conf
    [ ! -f "$ours" ] || export ZYPP_CONF="$ours"
  fi
fi
exec "$program" "$@"

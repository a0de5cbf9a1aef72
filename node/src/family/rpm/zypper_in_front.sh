
# --- zypper: it lists its repositories, with what protects them. The copy of each repository has more base URLs than one, and libzypp takes the
# next when one fails: first `plugin:imirror?…`, for which it asks our resolver, then the repository's own. Their text is the same whether a
# node answers or not: libzypp builds its cache anew when the first URL of a repository is another.

UNSIGNED='its packages are not signed: only HTTPS protects them'
RESOLVER=/usr/lib/zypp/plugins/urlresolver/imirror
newline='
'
tab=$(printf '\t')

options() { # ARGUMENTS: what the run is for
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
      *--no-g* | *--allow-u*) unchecked=yes ;; # zypper takes the beginning of a name for the whole
      -*) ;;
      *) command=${command:-$1} ;;
    esac
    # `refresh --services` has services write their repositories.
    case $command:$1 in ref*:--services | ref*:-s* | ref*:-[!-]*s*) apart=yes ;; esac
    case $1 in --releasever | --installroot) [ $# = 1 ] || shift ;; esac
    shift
  done
  top=${top%/}
}

# libzypp reads the solver's settings there, by the name that we give to the copy.
has_no_settings() { # ROOT
  ! cat "$1"/etc/zypp/zypp.conf "$1"/usr/etc/zypp/zypp.conf "$1"/etc/zypp/zypp.conf.d/* 2>/dev/null | grep -q '^ *[a-z]'
}

# These read the repositories, and refresh them. What changes the settings of repositories has to have the real ones; so has a shell.
reads_repositories() {
  case $apart$command in
    refresh | ref | install | in | remove | rm | autoremove | arm | removeptf | rmptf | verify | ve | source-install | si | \
      install-new-recommends | inr | update | up | list-updates | lu | patch | list-patches | lp | dist-upgrade | dup | patch-check | pchk | \
      search | se | info | if | patch-info | pattern-info | product-info | patches | pch | packages | pa | pkg | patterns | pt | products | pd | \
      what-provides | wp | download | source-download | licenses) ;;
    *) return 1 ;;
  esac
}

ask() { # COMMAND…: zypper, for what it says
  LC_ALL=C "$program" --non-interactive --xmlout ${top:+--root "$top"} ${release:+--releasever "$release"} "$@" 2>/dev/null </dev/null
}

# Services write their repositories anew. As far as zypper has not done that for the list, it is done now: the copies belong to none.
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

# For repositories that a node may be asked for: ALIAS, tab, what the resolver is to be asked; in $chosen. Why others stay, in $left.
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

attribute() { # NAME: its value in $line
  value=${line#*" $1=\""}
  unescape "${value%%\"*}"
}

unescape() { # TEXT of XML
  case $1 in
    *\&*) printf '%s\n' "$1" | sed -e 's/&lt;/</g' -e 's/&gt;/>/g' -e 's/&quot;/"/g' -e "s/&apos;/'/g" -e 's/&amp;/\&/g' ;;
    *) printf '%s\n' "$1" ;;
  esac
}

consider() { # url|list URL: the first of a repository counts, and each can keep it as it is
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

leave() { # this repository, for the reason in $why
  left=$left$alias:\ $why$newline
  alias=''
}

# zypper finds passwords that it has saved by the URL.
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

# --- The copy of the settings

settings() { # [ROOT]: as libzypp puts them together: the first of each name counts
  for folder in "$1/etc" "$1/run" "$1/usr/etc"; do
    [ ! -f "$folder/zypp/zypp.conf" ] || { cat "$folder/zypp/zypp.conf" && break; }
  done
  for folder in "$1/etc" "$1/run" "$1/usr/etc"; do
    for file in "$folder"/zypp/zypp.conf.d/*.conf; do [ ! -f "$file" ] || printf '%s\n' "${file##*/} $file"; done
  done | sort -s -u -k 1,1 | while read -r _ file; do echo && cat "$file"; done
}

setting() { # NAME: its value in the copy
  sed -n "s/^ *$1 *= *//p" "$work/zypp.conf" | tail -n 1
}

copy_settings() { # into $work; fails if no repository is for a node
  list_repositories && choose || return
  # With another root libzypp reads all of this there, but for most settings; older ones want the same folders here.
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

# libzypp reads there which proxy people have written by hand.
has_node_as_proxy() {
  proxy=$(sed -n 's/^HTTP_PROXY="\{0,1\}\([^"]*\).*/\1/p' /etc/sysconfig/proxy)
  [ -n "$proxy" ] && is_node_by_hand "$proxy"
} 2>/dev/null

copy_repositories() { # a .repo file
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
  # The line with its alias comes first.
  printf '%s' "${body%%"$newline"*}${body:+$newline}"
  [ -z "$alias" ] || printf '%s' "$direct"
  question=${chosen#*"$newline$alias$tab"}
  if [ -n "$alias" ] && [ "$question" != "$chosen" ]; then
    question=${question%%"$newline"*}
    case $question in
      *=https:*)
        # The signature of the list may have been waived by hand.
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

# libzypp finds out the type of a repository whose settings do not say it, and takes whatever is at a `plugin:` URL for a folder of packages.
is_rpm_md() {
  if [ ! -e "$top/var/cache/zypp/raw/$alias/repodata/repomd.xml" ]; then
    resolve
    case $at in http://"$(cat "$work/node")"/*) ;; *) return 1 ;; esac
  fi 2>/dev/null
  echo type=rpm-md
}

resolve() { # $question, as libzypp will ask it: a URL, in $at
  at=$(printf 'RESOLVEURL\n%s:%s\n\n' "${question%%=*}" "$(decode "${question#*=}")" | ZYPP_CONF=$work/zypp.conf "$RESOLVER" | tr '\0' '\n' | sed -n 3p)
  at=${at%[?&]proxy=_none_}
}

base_urls() {
  printf 'baseurl=plugin:imirror?%s\n' "$question"
  # Packages are fetched over several connections, each from another URL as long as there are some.
  number=1
  while [ "$number" -lt "${connections:-5}" ]; do
    number=$((number + 1))
    printf ' plugin:imirror?again=%s&%s\n' "$number" "$question"
  done
  # libzypp looks for a key beside the first URL.
  case $keys$question in
    url=*) printf 'gpgkey=%s%s/repodata/repomd.xml.key\n' "$(decode "${question#url=}")" "${path:+/${path#/}}" ;;
  esac
}

encode() { # TEXT, as it can be a value in a URL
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

# --- For the set-up script, and for whoever wants to know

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

# --- For a service that reads repositories by libzypp, and may switch them on and off: its copy, as long as it runs

enabled() { # ZYPP_CONF
  ZYPP_CONF=$1 LC_ALL=C "$program" --xmlout repos 2>/dev/null </dev/null | sed -n 's/^<repo alias="\([^"]*\)".* enabled="\([01]\)".*/\2 \1/p'
}

begin_service() { # FILE that the service reads as its settings
  # systemd runs this again when somebody starts the service that runs already.
  [ ! -s "$work/enabled" ] || return 0
  # Only runs that want something of the service wait: no server is asked for its repositories.
  is_current=yes
  rm -rf "$work"
  mkdir -p "${1%/*}" && mkdir -m 700 "$work" && copy_settings && enabled "$work/zypp.conf" >"$work/enabled" || return
  # The service works in $work, from where these paths lead to the copies. Scripts of packages see the same file, but run in /, and so change the
  # real folders.
  repositories=${repositories:-/etc/zypp/repos.d} real_services=${real_services:-/etc/zypp/services.d}
  mkdir -p "$work${repositories%/*}" "$work${real_services%/*}" && ln -s "$work/repos.d" "$work$repositories" &&
    ln -s "$work/services.d" "$work$real_services" &&
    { settings '' && printf '\n[main]\nreposdir = /proc/self/cwd%s\nservicesdir = /proc/self/cwd%s\n' "$repositories" "$real_services"; } >"$1"
}

end_service() {
  [ -s "$work/enabled" ] && cd / || return 0
  # The service often ends because a zypper waits for its lock. These commands touch no package.
  export ZYPP_READONLY_HACK=1
  enabled "$work/zypp.conf" | grep -vxF -f "$work/enabled" >"$work/changed"
  # Files that the service has added have none of our URLs.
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
    # No later run would remove what is in another root, which may become an image.
    run_and_wait "$program" "$@"
    remove_copies
    exit "$status"
  else
    # This path leads to the copy only for this process, which becomes zypper. Scripts of packages inherit the variable, and the repositories
    # and services that they add belong into the real folders.
    ours=/proc/self/task/$$/root$work/zypp.conf
    [ ! -f "$ours" ] || export ZYPP_CONF="$ours"
  fi
fi
exec "$program" "$@"


# --- Shared by all imirror shell programs and by the setup script: which URLs may go to a node, and in which form

REPOMD=repodata/repomd.xml
UNSIGNED='its packages are not signed: only HTTPS protects them'
PRIVATE='its URL contains a user name, a query string or a token, which are never sent to a node'
EXCLUDED='it is excluded with imirror-setup --exclude'

# Succeeds if a repository's URL may be requested from a node. IS_SIGNED is `yes` if the package manager checks
# signatures, and empty otherwise. A node is reached over plain HTTP, so an unsigned HTTPS repository would lose its
# only protection and must bypass the node.
# Reads the variables of `is_excluded`. Sets $why if it fails.
is_cacheable() { # URL IS_SIGNED [list]
  ! is_excluded "$1" || { why=$EXCLUDED && return 1; }
  case $2:$1 in
    :https:*) if is_private "$1" "${3:-}"; then why="$UNSIGNED, and $PRIVATE"; else why=$UNSIGNED; fi ;;
    *:http://?* | *:https://?*)
      is_private "$1" "${3:-}" || return 0
      why=$PRIVATE
      ;;
    *) why='unsupported URL scheme or format' ;;
  esac
  return 1
}

# Succeeds if the administrator has excluded the repository at URL by its name, its host or a prefix of its URL.
# Upper and lower case are equivalent.
# Reads $HERE, and $repository_name if the package manager names its repositories.
is_excluded() { # URL
  [ -f "$HERE/exclusions" ] || return
  to_lower_case "${repository_name:-/}$newline${1#*://}/" && set -- "$lower_case"
  while read -r exclusion; do
    to_lower_case "$exclusion"
    case $1 in "$lower_case$newline"* | *"$newline$lower_case"[/:?\&]*) return 0 ;; esac
  done <"$HERE/exclusions"
  return 1
}

# Sets $lower_case to TEXT in lower case.
to_lower_case() { # TEXT
  lower_case=$1
  case $1 in *[A-Z]*) lower_case=$(printf %s "$1" | tr '[:upper:]' '[:lower:]') ;; esac
}

# Sets $server to SCHEME://HOST[:PORT], without any user name or password.
server_of() { # URL
  server=${1#*://}
  server=${server%%[/?]*}
  server=${1%%://*}://${server##*@}
}

# Sets $file_url to the URL of a file in a repository. The path comes before the base URL's query string.
url_of_file() { # BASE_URL PATH
  file_url=${1%%\?*}
  file_url=${file_url%/}/$2${1#"$file_url"}
}

# Maps a URL to the equivalent URL on the node. Fails if the URL is private or unsupported.
# Reads $node. Sets $at.
at_node() { # URL [list]
  ! is_private "$@" || return
  case $1 in
    *[[:space:]]*) return 1 ;;
    https://?*) at=http://$node/HTTPS///${1#https://} ;;
    http://?*)
      at=${1#http://}
      # Add the port to a host name without a domain, so that the node does not mistake it for a configured repository
      # name. `HTTPS` is exempt, because apt-cacher-ng and imirror clients write https:// as HTTPS///.
      case ${at%%/*} in *.* | *:* | HTTPS) ;; *) at=${at%%/*}:80${at#"${at%%/*}"} ;; esac
      at=http://$node/$at
      ;;
    *) return 1 ;;
  esac
}

# Maps the URL of a metalink or mirror list to a base URL on the node, under which the node serves the files of the
# listed mirrors. Fails in the same cases as `at_node`.
# Reads $node. Sets $at.
list_at_node() { # URL
  ! is_private "$1" list || return
  at=${1#*://}
  case $1 in
    http://*\?* | https://*\?*) at=http://$node/-/list/${1%%://*}/${at%%\?*}/-\?${at#*\?} ;;
    http://?* | https://?*) at=http://$node/-/list/${1%%://*}/$at/- ;;
    *) return 1 ;;
  esac
  # dnf treats a comma as a separator between base URLs, so keep only the first value of a comma-separated parameter.
  case $at in *,*) at=$(printf '%s' "$at" | sed 's/,[^&]*//g') ;; esac
}

# Finds the base URLs in a metalink or mirror list, without a final slash. Accepts only plain URLs, because they can go
# into a package manager's settings.
# Sets $listed_mirrors, one on each line.
find_mirrors() { # TEXT
  listed_mirrors=''
  case $- in *f*) glob_option=-f ;; *) glob_option=+f && set -f ;; esac
  IFS="<>$newline"
  # shellcheck disable=SC2086
  set -- $1
  unset IFS
  set "$glob_option"

  for listed_url; do
    case $listed_url in *http://* | *https://*) ;; *) continue ;; esac
    while :; do
      case $listed_url in
        [[:space:]]*) listed_url=${listed_url#?} ;;
        *[[:space:]/]) listed_url=${listed_url%?} ;;
        */$REPOMD) listed_url=${listed_url%/"$REPOMD"} ;;
        *\&amp\;*) replace_all "$listed_url" '&amp;' '&' && listed_url=$replaced ;;
        *) break ;;
      esac
    done
    case $listed_url in
      *[!][A-Za-z0-9._~%:@+/\$?\&=-]*) ;;
      http://* | https://*) listed_mirrors=$listed_mirrors$newline$listed_url ;;
    esac
  done
  listed_mirrors=${listed_mirrors#"$newline"}
}

# Prints the result of `find_mirrors`.
# Sets $listed_mirrors.
print_mirrors() { # TEXT
  find_mirrors "$1"
  printf %s "${listed_mirrors:+$listed_mirrors$newline}"
}

# --- Private URLs, which are never sent to a node. tests/fixtures/private_urls.txt has examples, and apt/routing.pl
# implements the same rule. These functions run for every repository in every run, so they start no processes.

# Succeeds if the URL contains a user name, a query string, or a token in its path. A secret in a query string cannot be
# recognised, so queries count as private. The exception is a mirror list URL whose parameters only select mirrors, such
# as `repo` and `arch`.
# Uses no variables.
is_private() { # URL [list]
  url_rest=${1#*://}
  case ${url_rest%%[/?]*} in
    *@*) return 0 ;;
    # A password can contain a slash, so that its start looks like a port. A directory such as `@group` is no login.
    *:*[!0-9]*) case $url_rest in *@*) return 0 ;; esac ;;
    *:*) case $url_rest in *[!/]@*) return 0 ;; esac ;;
  esac
  case ${2:-}:$url_rest in
    list:*\?*) selects_only_mirrors "${url_rest#*\?}" && ! is_token "${url_rest#*\?}" || return 0 ;;
    *\?*) return 0 ;;
  esac
  url_rest=${url_rest%%\?*}
  case $url_rest in */*) has_token "${url_rest#*/}" ;; *) return 1 ;; esac
}

# Succeeds if every parameter of a query string is one that mirror lists are known to use.
# Uses no variables.
selects_only_mirrors() { # QUERY
  query_rest=$1\&
  while [ -n "$query_rest" ]; do
    case $query_rest in
      repo=* | arch=* | release=* | version=* | platform=* | section=* | source=* | debug=* | infra=* | content=*) ;;
      protocol=* | country=* | cc=* | countme=*) ;;
      *) return 1 ;;
    esac
    query_rest=${query_rest#*&}
  done
}

# Succeeds if a URL path appears to contain an access token. Skips the components that look random but are public:
# digests, package directories, timestamps and the final file name.
# Uses no variables.
has_token() { # PATH
  path_rest=$1/ path_part='' path_parent=''
  while [ -n "$path_rest" ] && [ "$path_part" != pool ]; do
    path_parents=$path_parent/$path_part path_parent=$path_part path_part=${path_rest%%/*} path_rest=${path_rest#*/}
    # Each pattern matches the two parent directories, the component, and `more` unless the component is the last.
    case $path_parents/$path_part/${path_rest:+more} in
      */priv/?*/*) return 0 ;;
      by-hash/* | */guids/*/* | */blobstore/*/* | */*/sha256:*/* | */*/*.*/) continue ;;
    esac
    ! is_token "${path_part#[0-9][0-9][0-9][0-9][0-9][0-9][0-9][0-9]T[0-9][0-9][0-9][0-9][0-9][0-9]Z}" || return 0
  done
  return 1
}

HEX4='[0-9a-f][0-9a-f][0-9a-f][0-9a-f]'
BASE32_4='[A-Z2-7][A-Z2-7][A-Z2-7][A-Z2-7]'

# Succeeds if a path component looks like a JSON web token, a UUID, a key in base 32 or hexadecimal, or random text.
# Uses no variables.
is_token() { # TEXT
  case $1 in
    eyJ* | *[=\&]eyJ* | *$HEX4$HEX4-$HEX4-* | *$BASE32_4$BASE32_4$BASE32_4$BASE32_4*) ;;
    *$HEX4$HEX4$HEX4$HEX4$HEX4$HEX4$HEX4$HEX4*) ;;
    *[A-Z0-9]*) [ ${#1} -ge 8 ] && is_random "$1" ;;
    *) return 1 ;;
  esac
}

# Succeeds if TEXT looks random. Counts changes of character class, such as a letter followed by a digit: access tokens
# have many, and words have few. A run of letters, digits, `_` and `-` is random if it has four changes. A run of at
# least 12 letters and digits is random if it has two changes, unless it has the form of `debian12bookworm`.
# Uses no variables.
is_random() { # TEXT
  text_rest=$1. last_class='' word_shape='' word_length=0 word_changes=0 name_changes=0
  while [ -n "$text_rest" ]; do
    case $text_rest in
      [a-z]*) this_class=a ;;
      [A-Z]*) this_class=A ;;
      [0-9]*) this_class=0 ;;
      *)
        [ $name_changes -lt 4 ] || return 0
        [ $word_length -lt 12 ] || [ $word_changes -lt 2 ] || [ "$word_shape" = a0a ] || return 0
        case $text_rest in [_-]*) ;; *) name_changes=0 ;; esac
        text_rest=${text_rest#?} last_class='' word_shape='' word_length=0 word_changes=0
        continue
        ;;
    esac
    text_rest=${text_rest#?} word_length=$((word_length + 1)) word_shape=${word_shape%"$this_class"}$this_class
    case $last_class$this_class in
      aA | a0 | A0 | 0A | 0a) last_class='' word_changes=$((word_changes + 1)) name_changes=$((name_changes + 1)) ;;
      *) last_class=$this_class ;;
    esac
  done
  return 1
}

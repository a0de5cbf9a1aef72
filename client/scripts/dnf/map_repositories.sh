# Maps dnf's repositories to a node. Standard input holds one section per repository, with its effective settings.
# Standard output receives one `ID KEY VALUE` line for each setting to change in this run. The argument is the process
# ID of dnf.
# If IMIRROR_CHECK is set, a line on standard error reports for each repository whether a node served it, and if not,
# why.
set -f
newline='
'
basearch='' cachedir=''
# dnf's default for both `max_parallel_downloads` and `max_downloads_per_mirror`.
DEFAULT_DOWNLOADS=3
# More parallel downloads hide the round trips between the node and a distant mirror.
NODE_DOWNLOADS=15

# Parses standard input and runs COMMAND at the end of each section.
sections() { # COMMAND
  id=''
  while IFS= read -r line || [ -n "$line" ]; do
    value=''
    case $line in
      \[*\])
        [ -z "$id" ] || "$1"
        id=${line#?}
        id=${id%?}
        baseurl='' metalink='' mirrorlist='' proxy='' is_private='' gpgcheck='' repo_gpgcheck='' enabled=1 fastestmirror=0
        max_parallel_downloads='' is_limited=''
        ;;
      *=*)
        value=${line#*=}
        value=${value# }
        ;;
    esac
    case $value:${line%%[ =]*} in
      :*) ;;
      *:enabled) enabled=$value ;;
      *:baseurl) baseurl=$value ;;
      *:metalink) metalink=$value ;;
      *:mirrorlist) mirrorlist=$value ;;
      *:proxy) proxy=$value ;;
      *:username | *:sslclientcert) is_private=yes ;;
      *:gpgcheck | *:pkg_gpgcheck) gpgcheck=$value ;;
      *:repo_gpgcheck) repo_gpgcheck=$value ;;
      *:fastestmirror) fastestmirror=$value ;;
      *:basearch) basearch=$value ;;
      *:cachedir) cachedir=$value ;;
      *:user_agent) user_agent=$value ;;
      *:max_parallel_downloads) max_parallel_downloads=$value ;;
      "$DEFAULT_DOWNLOADS":max_downloads_per_mirror | 0:throttle | 0.0*:throttle) ;;
      *:max_downloads_per_mirror | *:throttle) is_limited=yes ;;
    esac
  done
  [ -z "$id" ] || "$1"
}

repository() {
  [ "$enabled" = 1 ] || return 0
  # The output is separated by spaces, so it cannot represent an ID that contains white space.
  case $id in *[[:space:]]*) echo '- direct' && return 0 ;; esac
  [ -n "$an_hour" ] || { an_hour=$(said_within 60) ten_minutes=$(said_within 10); }
  changes='' at=''
  case $proxy in
    _none_) proxy='' ;;
    ?*) ! is_node_by_hand "$proxy" || { proxy='' && change proxy ''; } ;;
  esac
  if ! may_come_from_node || is_known; then print_changes; else learn & fi
}

learn() {
  ask || at=''
  remember
  print_changes
}

change() { # KEY VALUE
  changes="$changes$id $1 $2$newline"
}

# Prints one repository's part of the plan, in one piece, because others are printed at the same time. Besides `ID KEY VALUE`, a plan has the lines
#   ID cached LIMIT list|urls URL MIRROR…  the repository's `max_parallel_downloads`, the source of its mirrors, and its URL at the node
#   ID direct                              the repository bypasses the node
#   ID limited                             the administrator has chosen the repository's limits, or they are unknown
print_changes() {
  if [ -z "$at" ]; then
    case $list:$own in :file:*' '*) change direct '' ;; :file:*) ;; *) change direct '' ;; esac
  else
    why="comes from $node" kind=urls
    [ -z "$list" ] || kind=list
    [ "$is_limited$max_parallel_downloads" = $DEFAULT_DOWNLOADS ] || change limited ''
    change cached "${max_parallel_downloads:-$DEFAULT_DOWNLOADS} $kind $at $own"
    change metalink ''
    change mirrorlist ''
    # `fastestmirror` would time all servers and might rank a mirror above the node.
    [ "$fastestmirror" = 0 ] || change fastestmirror 0
  fi
  [ -z "${IMIRROR_CHECK:-}" ] || echo "imirror: $id $why" >&2
  printf %s "$changes"
}

# Turns the plan on standard input into the output of this program. dnf has one limit for all repositories, and it opens up to three
# connections for each base URL. With `raise`, this function therefore fails unless every download goes to the node, and every mirror is the
# fallback of only one repository. A mirror then receives no more than three connections even if the node fails during the run.
apply_plan() { # [raise]
  hosts=' ' limits=''
  while read -r id key value; do
    case $key in
      '') ;;
      direct | limited) [ -z "$1" ] || return ;;
      cached)
        # shellcheck disable=SC2086
        print_base_urls "$1" $value || return
        [ -z "$1" ] || limits="$limits$id max_parallel_downloads $NODE_DOWNLOADS$newline"
        ;;
      *) printf '%s %s %s\n' "$id" "$key" "$value" ;;
    esac
  done
  printf %s "$limits"
}

print_base_urls() { # raise|'' LIMIT list|urls URL MIRROR…
  raise=$1 limit=$2 kind=$3 at=$4
  shift 4
  [ -z "$raise" ] || limit=$NODE_DOWNLOADS
  urls=$at downloads=$DEFAULT_DOWNLOADS count=0
  while [ "$downloads" -lt "$limit" ]; do urls=$urls,$at downloads=$((downloads + DEFAULT_DOWNLOADS)); done
  for url; do
    [ "$kind$count" != list3 ] || break
    host=${url#*://}
    host=${host%%[:/]*}
    case $raise:$hosts in raise:*" $host "*) if [ "$kind" = list ]; then continue; else return 1; fi ;; esac
    urls=$urls,$url hosts="$hosts$host " count=$((count + 1))
  done
  printf '%s baseurl %s\n' "$id" "$urls"
  [ "$count" -gt 0 ] || [ $# = 0 ]
}

# Sets $original to the URL that identifies the repository in dnf, and $own to its upstream base URLs. Fails, with the
# reason in $why, if the repository must bypass the cache.
may_come_from_node() {
  for base in $bases; do
    case $base in "$id="*) baseurl=${base#*=} metalink='' mirrorlist='' ;; esac
  done
  # A metalink takes precedence over a mirror list, and a mirror list over base URLs.
  list=${metalink:-$mirrorlist}
  IFS=', '
  # shellcheck disable=SC2086
  set -- $baseurl
  IFS=" $newline"
  own=''
  for url; do
    # Recover the upstream URL from a node URL that was configured manually.
    case $url in
      http://*/HTTPS///?*) url=https://${url#http://*/HTTPS///} ;;
      http://*:3142/?*.?*/*) url=http://${url#http://*:3142/} ;;
    esac
    own="$own${own:+ }$url"
  done
  original=${list:-${own%% *}}
  why='no node responds'
  [ -n "$node" ] || return
  why='its server requires a password or a client certificate, which is never sent to a node'
  [ -z "$is_private" ] || return
  why='its packages are not signed: only HTTPS protects them'
  case $gpgcheck$repo_gpgcheck in *1*) ;; *) case " $list $own" in *' https:'*) return 1 ;; esac ;; esac
}

# Succeeds if a recent probe result is stored in dnf's cache directory. A success is valid for an hour, and a failure
# for ten minutes. Most runs download nothing and should not wait for a probe.
is_known() {
  case $an_hour in *"/imirror-$id$newline"*) ;; *) return 1 ;; esac
  { IFS= read -r known && IFS= read -r folder && IFS= read -r said && IFS= read -r mirrors; } <"$cachedir/imirror-$id" || return
  case $known:$said in
    "$original:http://$node/"*) [ -e "$cachedir/$folder" ] && at=$said own=$mirrors ;;
    "$original:") case $ten_minutes in *"/imirror-$id$newline"*) ;; *) return 1 ;; esac ;;
    *) return 1 ;;
  esac
}

remember() {
  [ -n "$cachedir" ] || return 0
  folder=''
  if [ -n "$at" ]; then
    # dnf uses a separate cache directory for each repository URL. Link the two, so that files downloaded through the
    # node remain available without it.
    original_folder=$id-$(digest "$original") folder=$id-$(digest "$at")
    mkdir -p "$cachedir/$original_folder" || return 0
    [ -e "$cachedir/$folder" ] || ln -s "$original_folder" "$cachedir/$folder"
  fi
  mkdir -p "$cachedir" && printf '%s\n' "$original" "$folder" "$at" "$own" >"$cachedir/imirror-$id"
} 2>/dev/null

# Prints the hash that dnf uses in the names of its cache directories.
digest() { # TEXT
  printf %s "$1" | sha256sum | cut -c 1-16
}

# Succeeds if the node can serve the repository. Sets $at to the base URL on the node and, for a mirror list, $own to
# some of the mirrors.
ask() {
  if [ -z "$list" ]; then
    why='the repository has no URL'
    # Try each base URL, because the first one may be down.
    for url in $own; do ! locate at_node "$url" || ! has_root || return 0; done
    return 1
  fi
  locate list_at_node "$list" || return
  if as_dnf "$place/$query"; then
    own=$(mirrors)
  else
    # Some mirror lists leave $basearch for the client to expand, and the node does not know its value.
    at_node "$list" list && as_dnf "$at" || return
    own=$(mirrors) at=''
  fi
  # shellcheck disable=SC2086
  set -- $own
  # If the list has only one mirror, use that mirror's URL. Its packages may be in directories above the repository,
  # which a list URL cannot address.
  { [ -n "$at" ] && [ $# -gt 1 ]; } || locate at_node "${1:-$list}" || return
  has_root
}

# Succeeds if the node serves a repomd.xml at $place.
has_root() {
  as_dnf "$place/repodata/repomd.xml$query" || return
  case $answer in *'<repomd'*) ;; *) why='the node did not return a valid repomd.xml' && return 1 ;; esac
}

# Maps URL to the node with FUNCTION. Sets $at, and splits it into $place and $query, between which a file path is
# inserted.
locate() { # FUNCTION URL
  "$1" "$2" || {
    why="unsupported URL scheme or format: ${2:-no URL}"
    case $2 in *[[:space:]]*) ;; http://?* | https://?*) why=$PRIVATE ;; esac
    return 1
  }
  place=${at%%\?*}
  query=${at#"$place"} place=${place%/}
}

# Prints up to 20 mirrors from the response, accepting only plain URLs because they go into dnf's settings.
# `print_base_urls` chooses three of them.
mirrors() {
  printf '%s\n' "$answer" | tr -d '\r' | sed "s/\$basearch/$basearch/" |
    sed -n '/^https\{0,1\}:\/\/[A-Za-z0-9.-]\{1,\}\(:[0-9]\{1,5\}\)\{0,1\}\/[A-Za-z0-9._~%:+/-]*$/p' | sed 20q | tr '\n' ' '
}

# Sends a request through the repository's proxy, because dnf uses that proxy for the node too.
as_dnf() { # URL
  request 10 "$1" "$proxy"
}

# Prints the files with probe results that are newer than MINUTES.
said_within() { # MINUTES
  [ -n "${IMIRROR_CHECK:-}" ] || find "$cachedir" -maxdepth 1 -name 'imirror-*' -mmin "-$1" 2>/dev/null
  echo .
}

# Succeeds for commands that download nothing or that print URLs. They should not wait for a node, and should show
# upstream URLs.
fetches_nothing() { # PROCESS
  [ -z "${IMIRROR_CHECK:-}" ] || return
  words=$(tr '\0' '\n' <"/proc/$1/cmdline" | sed 1d)
  # Only the first plain word is the subcommand. A later word such as `check` can be a package name.
  case $(printf '%s\n' "$words" | grep -x '[a-z][a-z-]*' | sed q) in
    remove | erase | autoremove | clean | check | mark | repo | repolist | repoinfo | config-manager) ;;
    *) printf '%s\n' "$words" | grep -qxE -e 'installed|--installed|--urls?|--location|--dump-.*|.*%\{(remote_)?location\}.*' ;;
  esac
} 2>/dev/null

! fetches_nothing "$1" || exit 0
an_hour='' bases=$(cat "$HERE/bases" 2>/dev/null)
find_node
plan=$(sections repository; wait)
changes=$(printf '%s\n' "$plan" | apply_plan raise) || changes=$(printf '%s\n' "$plan" | apply_plan '')
[ -z "$changes" ] || printf '%s\n' "$changes"

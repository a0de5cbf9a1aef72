
# === apt: the imirror transport replaces apt's HTTP and HTTPS transports. It tries a node first and falls back to apt's
# own transport.

FAMILIES="$FAMILIES apt"
apt_place=/etc/apt/apt.conf.d
# The URL schemes for which apt runs imirror's transport. Other mirror lists, such as `mirror+ftp`, get no old copy.
APT_SCHEMES='http https mirror mirror+file mirror+http mirror+https'

# Stages imirror's apt transport, its launcher scripts and the apt settings that select it.
# Reads $HERE.
apt_files() {
  stage_file "$HERE/apt/transport.pl" 644 program apt.pl
  for scheme in $APT_SCHEMES; do stage_file "$HERE/apt/$scheme" 755 apt_launcher "$scheme"; done
  # apt reads this name before all two-digit prefixes, so the administrator's settings override imirror's.
  stage_file /etc/apt/apt.conf.d/0-imirror.conf 644 apt_settings
}

# Prints the proxies in apt's settings.
# Reads $root.
apt_proxy() {
  [ -n "$root" ] || apt-config dump Acquire 2>/dev/null |
    sed -n -e '/"DIRECT"/d' -e 's/^Acquire::[hH][tT][tT][pP][sS]\{0,1\}::[pP]roxy[^ ]* "\(.*\)";$/\1/p'
}

# Prints the shell script that launches imirror's apt transport. The launcher falls back to apt's own transport if
# transport.pl is damaged or Perl does not run, as can happen during an upgrade. The launcher does not fall back after
# exit status 42 or a signal, because apt has then already sent its requests. The launcher also unsets the variables
# that change how Perl loads code or encodes its input.
#
# apt waits for the capabilities of each transport in turn, and starts one of each scheme only for that message. apt's
# own transport therefore sends it before Perl starts. apt accepts the message a second time.
# Reads $HERE, $OURS.
apt_launcher() { # SCHEME
  launch="trap exit INT; /usr/lib/apt/methods/$1 </dev/null; trap : INT"
  launch="$launch; (unset PERL5OPT PERL5LIB PERLLIB PERLIO PERL_UNICODE PERL_SIGNALS"
  launch="$launch; exec /usr/bin/perl $HERE/apt/transport.pl $1 \$PPID) 3>&2 2>/dev/null"
  cat <<END
#!/bin/sh
# $OURS. This file is both a shell script and an apt configuration file.
# apt reads the rest of a line after // as a comment, and the shell never reaches the last line.
imirror=//; $launch; case \$? in 42 | 129 | 130 | 137 | 143) exit ;; esac; exec /usr/lib/apt/methods/$1
"";
END
}

# Prints the apt settings that select imirror's transport. apt fails if a configured transport is missing, so the file
# first names each launcher script in an `x-apt-configure-index` directive. If such an index file is missing, apt only
# warns and skips the rest of the settings. Deleting a launcher therefore does not break apt. The queue length must
# match $QUEUE in state.pl, and the value for the delays $TRANSPORT_DELAYS in retries.pl.
# Reads $HERE, $OURS, $SELF.
apt_settings() {
  cat <<END
// $OURS; $SELF --undo deletes it.
// If one of these files is missing, apt prints a warning, skips the rest of this file and uses its own transports.
$(for scheme in $APT_SCHEMES; do print_line "#x-apt-configure-index \"$HERE/apt/$scheme\";"; done)
// The leading /../ components keep the paths valid when RootDir is set.
$(for scheme in $APT_SCHEMES; do print_line "Dir::Bin::Methods::$scheme \"/../../../../../../../..$HERE/apt/$scheme\";"; done)
// The number of requests that apt hands to a transport at once. imirror pipelines that many only to a node.
Acquire::Max-Pipeline-Depth "32";
// apt can hang while it waits for a retry, so imirror's transport waits instead. The number of retries stays the same.
Acquire::Retries::Delay "without";
END
}

# Tests the transport by downloading only the Release files into a temporary directory. imirror's transport reports for
# each file whether it came from a node, and if not, why.
# Reads $work, $node. Sets $why if it fails, and $user_agent.
apt_check() {
  # apt downloads as an unprivileged user, which needs access to this directory.
  chmod 711 "$work" && mkdir -m 755 "$work/apt"
  cat >"$work/apt/conf" <<END
Dir::State::Lists "$work/apt/lists";
Dir::Cache::pkgcache "";
Dir::Cache::srcpkgcache "";
#clear APT::Update;
Acquire::Retries "0";
Acquire::http::Timeout "$NODE_TIMEOUT";
Debug::Acquire::imirror "yes";
END
  apt-config dump Acquire::IndexTargets --format '%F%n' 2>/dev/null |
    sed -n 's/^\(Acquire::IndexTargets::[^:]*::[^:]*\)$/\1::DefaultEnabled "no";/p' >>"$work/apt/conf"
  mkdir -p "$work/apt/lists/partial"
  chown "$(apt-config dump APT::Sandbox::User --format '%v')" "$work/apt/lists/partial" 2>/dev/null
  IMIRROR_CHECK=yes timeout 60 apt-get -q -c "$work/apt/conf" update >"$work/apt/output" 2>&1 </dev/null
  if grep -q -e 'did not start correctly' -e 'Failed to exec method' -e 'could not be found' "$work/apt/output"; then
    why="apt cannot run the imirror transport: $(sed -n 's/^E: //p' "$work/apt/output" | sed -n 1p)"
    return 1
  fi
  if grep -Eq '^Get:[0-9]+ https?:' "$work/apt/output" && ! grep -q 'imirror: ' "$work/apt/output"; then
    why='apt did not run the imirror transport: either Perl failed, or another setting selects a different transport'
    return 1
  fi
  sed -n 's|^imirror: \(https\{0,1\}://.*/\(In\)\{0,1\}Release: \)|\1|p' "$work/apt/output" \
    >"$work/apt/files"
  while IFS= read -r line; do
    apt_report_source "${line%%Release: *}Release" "${line#*Release: }"
  done <"$work/apt/files"
}

# Succeeds if a source's URL has one of apt-cacher-ng's forms, for which apt cannot fall back to upstream.
# Sets $plain_url.
apt_plain_url() { # URL
  case $1 in
    http://HTTPS/* | http://*/HTTPS///*) plain_url=$(print_line "$1" | sed 's,.*/HTTPS//*,https://,') ;;
    http://*:3142/*)
      plain_url=${1#*:3142/}
      case ${plain_url%%/*} in *.*) plain_url=http://$plain_url ;; *) plain_url='the URL of a mirror' ;; esac
      ;;
    *) return 1 ;;
  esac
}

# Reports whether a source is cached, given the transport's message about its Release file.
# Reads $work, $node. Sets $why, $user_agent.
apt_report_source() { # URL MESSAGE
  # If apt has fallen back from InRelease to Release, only the second result counts. The URL can contain a password, which
  # every user could read among the arguments of grep.
  case $1 in */InRelease) ! print_line "${1%InRelease}Release: " | grep -qFf - "$work/apt/files" || return 0 ;; esac
  why=$2 host=${1#*://}
  host=${host%%/*}
  source_name=$(print_line "${1%/*}" | sed -e 's,/dists/, ,' -e 's,/[.]$,,')
  if apt_plain_url "${source_name%% *}"; then
    queue_not_cached "[$source_name]: this URL works only through a cache. Replace it with $plain_url" 'No fallback'
  elif apt_has_skipped_mirror "$source_name"; then
    queue_note "The mirror ${host##*@} does not work, so apt uses the next one in its list."
  elif ! apt_node_stores "$1"; then
    report_uncached_repository "$source_name" "$why"
  elif apt_is_own_login_refused "$1" "$2"; then
    queue_not_cached "[$source_name]: the vendor refuses this machine's own login. Check this machine's subscription" \
      'No subscription'
    record_verdict upstream "$source_name"
  elif [ "${2%% *}" = only ]; then
    queue_not_cached "[$source_name]: $2. Its packages come from a node and are verified by their digests." 'Partly cached'
    record_verdict cached "$source_name"
  else
    record_cached "$host" "$source_name"
  fi
}

# Succeeds if this entry of a mirror list has failed even without the node, and apt has tried the next entry. A download
# can begin before it fails, so only apt's last line about the Release file counts.
# Reads $work.
apt_has_skipped_mirror() { # "URL SUITE"
  grep -q ' Mirrorlist' "$work/apt/output" &&
    [ "$(print_line " $1 " | grep -Ff - "$work/apt/output" | sed -n '/Release[.]gpg/!s/^\(...\):[0-9].*/\1/p' | sed '$!d')" = Ign ]
}

# Succeeds if the node stores the files of a source, on the route that the transport's message in $why describes.
# Reads $work, $node, $host. Sets $user_agent, and $why if it fails.
apt_node_stores() { # RELEASE_URL
  user_agent='Debian APT-HTTP/1.3'
  for scope in http "${1%%:*}" "http::${host%:*}" "${1%%:*}::${host%:*}"; do
    eval "$(apt-config shell user_agent "Acquire::$scope::User-Agent")"
  done
  case $why in
    'from '*) at_node "$1" ;;
    'only HTTPS protects this source'*) apt_by_digest "$1" ;;
    *'with the login of this machine') apt_with_node_login "$1" ;;
    *:[0-9]*': '*)
      # apt reports only the status code, so repeat the request to get the node's reason.
      live_at_node "$1" && ! request 10 "$at" && [ "${code:-}" = 404 ] && apt_find_flat_index "$1"
      ;;
    *) false ;;
  esac && node_stores "$at"
}

# Maps the package index of a source without a Release file, such as one from dpkg-scanpackages, to the node.
# Reads $node. Sets $at, and leaves $why as it is.
apt_find_flat_index() { # RELEASE_URL
  for index in Packages.gz Packages.xz Packages Packages.bz2 Packages.zst; do
    at_node "${1%/*}/$index" && (request 10 "$at") && return
  done
}

# Maps a metadata file of an unsigned HTTPS source to the kind of URL by which apt requests that source's packages.
# Reads $work, $node. Sets $at, or $why if it fails.
apt_by_digest() { # RELEASE_URL
  sample=$work/apt/lists/partial/sample
  for url in "$1" "${1%/*}/Packages.gz" "${1%/*}/Packages.xz" "${1%/*}/Packages"; do
    remove "$sample"
    timeout 10 /usr/lib/apt/apt-helper -c "$work/apt/conf" download-file "$url" "$sample" || continue
    at=http://$node/by-digest/sha256:$(sha256 "$sample")/$(print_line "${url#https://}" | sed 's,/[.]/,/,')
    return 0
  done </dev/null >/dev/null 2>&1
  why='apt cannot download its metadata'
  return 1
}

# Succeeds if the node's login gets the smallest package of a source, because the metadata can be public. Before the
# first `apt-get update`, only the Release file is known.
# Reads $node. Sets $at, or $why if it fails.
apt_with_node_login() { # RELEASE_URL
  # shellcheck disable=SC2016 # These variables are apt's.
  sample=$(apt-get indextargets --format '$(REPO_URI) $(FILENAME)' "Base-URI: ${1%/*}/" 'Created-By: Packages' |
    while read -r url index; do
      /usr/lib/apt/apt-helper cat-file "$index" | sed -n '/^Filename: /h;/^Size: /{G;s/^Size: \(.*\)\nFilename: /\1 /p;}' |
        while read -r size package_path; do print_line "$size $url${package_path#./}"; done
    done 2>/dev/null | sort -n | sed -n '1s/^[^ ]* //p') 2>/dev/null
  at=${sample:-$1} && at=http://$node/-/private/${at#https://}
  request_with_node_login "$at"
}

# Succeeds if a source uses the node's login, and the vendor responds to this machine's own with 401. The metadata can be
# public, so the request is for the directory of the packages. A valid login may get 403 or 404 for that.
# Reads $work.
apt_is_own_login_refused() { # RELEASE_URL MESSAGE
  case $2 in *'with the login of this machine') ;; *) return 1 ;; esac
  case $1 in */dists/*) set -- "${1%/dists/*}/pool/" ;; esac
  remove "$work/apt/lists/partial/sample"
  case $(timeout 10 /usr/lib/apt/apt-helper -c "$work/apt/conf" download-file "$1" "$work/apt/lists/partial/sample" \
    </dev/null 2>&1) in
    *' 401  '*) ;;
    *) return 1 ;;
  esac
}


# === apt: the imirror transport replaces apt's HTTP and HTTPS transports. It tries a node first and falls back to apt's
# own transport.

FAMILIES="$FAMILIES apt"

apt_place() {
  place=/etc/apt/apt.conf.d
}

apt_files() {
  write "$HERE/apt/transport.pl" 644 program apt.pl
  for scheme in http https; do write "$HERE/apt/$scheme" 755 apt_starter "$scheme"; done
  write /etc/apt/apt.conf.d/imirror.conf 644 apt_settings
  write /etc/apt/apt.conf.d/00-imirror.conf 644 apt_defaults
}

# Prints the launcher of the transport. The launcher falls back to apt's own transport if transport.pl is damaged or
# Perl does not run, as can happen during an upgrade.
apt_starter() { # SCHEME
  cat <<END
#!/bin/sh
# $OURS. A program for sh, and a file of settings for apt, to which the next line is a comment.
//usr/bin/perl $HERE/apt/transport.pl --whole </dev/null 2>/dev/null; [ \$? != 42 ] || exec /usr/bin/perl $HERE/apt/transport.pl $1; exec /usr/lib/apt/methods/$1
imirror "";
END
}

# apt fails if a configured transport is missing. If a configuration index is missing, it only warns and skips the rest
# of the file. Naming the launchers as indexes therefore disables these settings when a launcher has been deleted.
apt_settings() {
  cat <<END
// $OURS; $SELF --undo deletes it.
// If a program is missing, apt stops reading here, says so, and goes on without it. The dots lead out of a folder that apt takes for the root (RootDir).
#x-apt-configure-index "$HERE/apt/http";
#x-apt-configure-index "$HERE/apt/https";
Dir::Bin::Methods::http "/../../../../../../../..$HERE/apt/http";
Dir::Bin::Methods::https "/../../../../../../../..$HERE/apt/https";
END
}

# apt reads this file first, so the administrator's own settings override it. The number is $QUEUE in apt.pl.
apt_defaults() {
  cat <<END
// $OURS; $SELF --undo deletes it.
// The number of requests that apt hands to a transport at once. The imirror transport pipelines that many only to a node.
Acquire::Max-Pipeline-Depth "32";
END
}

# Tests the transport by downloading only the Release files into a temporary directory. The transport reports the source
# of each file.
apt_check() {
  # apt downloads as an unprivileged user, which needs access to this directory.
  chmod 711 "$work" && mkdir -m 755 "$work/apt"
  cat >"$work/apt/conf" <<END
Dir::State::Lists "$work/apt/lists";
Dir::Cache::pkgcache "";
Dir::Cache::srcpkgcache "";
#clear APT::Update;
Acquire::Retries "0";
Debug::Acquire::imirror "yes";
END
  apt-config dump Acquire::IndexTargets --format '%F%n' 2>/dev/null |
    sed -n 's/^\(Acquire::IndexTargets::[^:]*::[^:]*\)$/\1::DefaultEnabled "no";/p' >>"$work/apt/conf"
  mkdir -p "$work/apt/lists/partial"
  chown "$(apt-config dump APT::Sandbox::User --format '%v')" "$work/apt/lists/partial" 2>/dev/null
  timeout 60 apt-get -q -c "$work/apt/conf" update >"$work/apt/said" 2>&1 </dev/null
  if grep -q -e 'did not start correctly' -e 'Failed to exec method' -e 'could not be found' "$work/apt/said"; then
    why="apt cannot run the imirror transport: $(sed -n 's/^E: //p' "$work/apt/said" | sed q)"
    return 1
  fi
  if grep -Eq '^Get:[0-9]+ https?:' "$work/apt/said" && ! grep -q 'imirror: ' "$work/apt/said"; then
    why='apt did not run the imirror transport: either Perl failed, or another setting selects a different transport'
    return 1
  fi
  sed -n 's|^imirror: \(https\{0,1\}://.*/\(In\)\{0,1\}Release: \)|\1|p' "$work/apt/said" >"$work/apt/files"
  while IFS= read -r line; do
    url=${line%%Release: *}Release why=${line#*Release: }
    host=${url#*://}
    case $why in
      "from "*) ready "${host%%/*}" ;;
      *)
        # apt reports only the status code, so repeat the request to get the node's reason.
        case $why in "$alive: "*) user_agent='Debian APT-HTTP/1.3' && at_node "$url" && request 10 "$at" ;; esac
        leave "[$(say "${url%/*}" | sed -e 's,/dists/, ,' -e 's,/[.]$,,')]: $why"
        ;;
    esac
  done <"$work/apt/files"
}

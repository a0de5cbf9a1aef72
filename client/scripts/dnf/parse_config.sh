
# --- Parses dnf's configuration as libdnf does, for programs that cannot report their effective settings

# Prints the section headers and `KEY=VALUE` lines, with continuation lines joined.
# Uses no variables.
print_keys() { # FILE…
  for file; do [ ! -f "$file" ] || { cat "$file" && echo; }; done |
    sed -e 's/\r$//' -e '/^[[:space:]]*$/d' | sed -e :a -e '$!N;s/\n[[:space:]]\{1,\}/,/;ta' -e 'P;D' |
    sed -e '/^[#;]/d' -e 's/^\(\[[^]]*\]\).*/\1/' -e 's/[[:space:]]*=[[:space:]]*,\{0,1\}/=/' -e 's/[[:space:]]*$//'
}

# Prints the `KEY=VALUE` lines of the [main] section of dnf's configuration.
# Uses no variables.
print_main_keys() {
  print_keys /usr/share/dnf5/libdnf.conf.d/*.conf /etc/dnf/libdnf5.conf.d/*.conf /etc/dnf/dnf.conf |
    sed -n '/^\[/h;G;s/\n\[main\]$//p'
}

# Prints the directories that hold .repo files.
# Uses no variables.
print_repo_directories() {
  configured=$(print_main_keys | sed -n 's/^reposdir=//p' | sed '$!d' | tr , ' ')
  printf '%s\n' "${configured:-/etc/yum.repos.d /etc/yum/repos.d /etc/distro.repos.d}"
}

# Prints the paths of all .repo files.
# Uses no variables.
print_originals() {
  for directory in $(print_repo_directories); do
    for file in "${directory%/}"/*.repo; do [ ! -f "$file" ] || printf '%s\n' "$file"; done
  done
}

# Prints the value that the distribution's release package provides for a variable.
# Uses no variables.
print_release_variable() { # NAME
  rpm -q --provides --whatprovides "system-release($1)" 2>/dev/null | sed -n "s/^system-release($1) = //p"
}

# Prints a `NAME VALUE` line for each of dnf's variables. The first line for a name counts.
# Uses no variables.
print_variables() {
  for file in /etc/dnf/vars/* /etc/yum/vars/*; do [ ! -f "$file" ] || echo "${file##*/} $(sed q "$file")"; done
  case $(uname -m) in i?86) arch=i386 ;; armv7*) arch=armhfp ;; *) arch=$(uname -m) ;; esac
  release=$(sed q /etc/dnf/vars/releasever /etc/yum/vars/releasever 2>/dev/null) minor=''
  [ -n "$release" ] || release=$(print_release_variable releasever) minor=$(print_release_variable releasever_minor)
  [ -n "$release" ] || release=$(sed -n 's/^VERSION_ID="\{0,1\}\([^"]*\).*/\1/p' /etc/os-release)
  case $release in *.*) minor=${minor:-${release#*.}} ;; esac
  printf '%s %s\n' arch "$(uname -m)" basearch "$arch" releasever "$release" releasever_major "${release%%.*}" \
    releasever_minor "$minor"
}

# Prints sed commands that expand `$NAME`, `${NAME}`, `${NAME:-DEFAULT}` and `${NAME:+ALTERNATIVE}`.
# Uses no variables.
# shellcheck disable=SC2016 # These variables are dnf's.
print_variable_edits() {
  variables=$(print_variables | sed -n -e 's/[\\&|]/\\&/g' -e '/^[A-Za-z0-9_]* [^{}]*$/p')
  # Add the braces first, so that no value can extend the name before it.
  printf '%s\n' "$variables" | sed 's/^\([^ ]*\) .*/s|$\1\\>|${\1}|g/'
  printf '%s\n' "$variables" | sed 's/^\([^ ]*\) \(.*\)/s|${\1}|\2|g/'
  # Expand the innermost conditions, until none is left. The last two commands are for empty and unset variables.
  echo :condition
  printf '%s\n' "$variables" | sed -n 's/^\([^ ]*\) \(..*\)/s|${\1:-[^{}]*}|\2|;s|${\1:+\\([^{}]*\\)}|\\1|;tcondition/p'
  printf '%s;tcondition\n' 's|${[A-Za-z0-9_]*:-\([^{}]*\)}|\1|' 's|${[A-Za-z0-9_]*:+[^{}]*}||'
}

# Prints a section for each dnf repository. A section has the defaults from [main], then the repository's own keys, and
# then the keys from matching files in repos.override.d, which libdnf supports since version 0.75. The last value of a
# key wins.
# Reads $RUN. Sets $overrides.
print_repositories() {
  defaults=$(print_main_keys | grep -E '^(gpgcheck|repo_gpgcheck|countme|proxy[a-z_]*|username|ssl[a-z]*)=')
  overrides=$(print_keys /usr/share/dnf5/repos.override.d/*.repo /etc/dnf/repos.override.d/*.repo)
  printf '%s\n' "basearch=\$basearch" "releasever=\$releasever" user_agent=libdnf cachedir=$RUN/known
  print_originals | while IFS= read -r file; do print_keys "$file"; done | {
    id=''
    while IFS= read -r line; do
      case $line in
        \[*\])
          print_overrides "$id"
          id=${line#?}
          id=${id%?}
          printf '%s\n' "$line" "$defaults"
          ;;
        *) printf '%s\n' "$line" ;;
      esac
    done
    print_overrides "$id"
  }
}

# Prints the keys from the repos.override.d sections whose pattern matches the repository ID.
# Reads $overrides.
print_overrides() { # ID
  [ -n "$1" ] && [ -n "$overrides" ] || return 0
  printf '%s\n' "$overrides" | while IFS= read -r override; do
    # shellcheck disable=SC2254 # Section names in overrides are patterns.
    case $override in
      \[*\]) pattern=${override#?} pattern=${pattern%?} ;;
      *) case $1 in $pattern) printf '%s\n' "$override" ;; esac ;;
    esac
  done
}

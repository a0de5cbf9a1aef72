
# === Options. The node addresses come from the first of these sources that has any: the command line, the variables
# that a node inserts at the top of the script when serving it, the configuration file of the imirror-client package,
# and the installed setup.

# Prints the help text.
usage() {
  cat <<END
Configures this machine's package managers to try an IntelligentMirror node first and to fall back to upstream.

Actions (default: set up this machine, or update its setup):
  --status          show which node is used, and which repositories and tools are cached
  --check           change nothing; fail if no node responds or if running the setup would change something
  --dry-run         only show what would change
  --undo            delete this script's files and revert its edits; installed packages stay

Nodes (default: the site of the node that served this script, or the installed settings):
  --site HOST:PORT  use all nodes of this node's site (cluster), and update the node list automatically; repeatable
  --site-key KEY    accept only the site with this key, which \`imirror site show\` prints
  --node HOST:PORT  use only this node (a fixed list); repeat the option to list several in order of preference
  --force           switch to the new nodes even if none of them responds and a currently configured node does

Other options:
  --family NAME     set up only this group, or this package manager or tool, one of$FAMILIES
  --exclude NAME    also bypass the cache for this host, URL or repository; repeatable; \`none\` clears the list
  --base ID=URL     dnf, zypper: use this base URL for a repository that has only a mirror list
  --root DIRECTORY  set up the system under this directory, such as a mounted image
  --binary FILE     install this imirror binary instead of downloading one
  --no-binary       do not download the imirror binary; without one, even HTTPS repositories use plain HTTP to a node
  --no-install      do not install packages
  --strict          with --status: fail if a repository bypasses the cache unintentionally
  --json            print the result as JSON on standard output, and all messages on standard error
  --help            show this help

Family groups:
  default          $DEFAULT_GROUP; without --family, also the tools that are already set up
  containers       $CONTAINER_GROUP
  all               every package manager and tool; snap and builds only if they are already set up

Exit codes: 0 success, 1 failure with nothing changed, 2 wrong usage, 3 no node responds, 4 --undo is incomplete,
5 --check found something to change, 6 --strict found a bypass.
END
}

# Parses the command line.
# Sets $root, $action, $undo, $dry_run, $families, $requested, $bases, $exclusions, $json, $is_forced, $may_install,
# $may_download, $given_binary, $fixed_nodes, $site_nodes, $site_key, $is_served and $is_strict.
read_options() { # ARGUMENT…
  root='' action=setup undo='' dry_run='' families='' bases='' is_forced='' may_install=yes may_download=yes
  given_binary='' fixed_nodes='' site_nodes='' site_key='' is_served='' requested='' exclusions='' is_strict=''
  # Look for --json first, so that a usage error is reported in JSON too.
  if is_listed --json "$*"; then
    exec 8>&1 >&2
    json=yes
  fi
  while [ $# -gt 0 ]; do
    case $1 in
      --check | --status)
        [ "$action" = setup ] || [ "$action" = "${1#--}" ] || wrong_usage '--check and --status cannot be combined.'
        action=${1#--} dry_run=yes may_install=''
        ;;
      --undo) undo=yes ;;
      --dry-run) dry_run=yes ;;
      --strict) is_strict=yes ;;
      --force) is_forced=yes ;;
      --no-binary) may_download='' ;;
      --no-install) may_install='' ;;
      --json) ;;
      --node | --site | --site-key | --root | --family | --exclude | --base | --binary)
        [ $# -gt 1 ] || wrong_usage "$1 requires a value."
        set_option "$1" "$2"
        shift
        ;;
      --*=*) set_option "${1%%=*}" "${1#*=}" ;;
      --help | -h)
        usage
        exit 0
        ;;
      *) wrong_usage "Unknown option: ${1##*:*@}." ;;
    esac
    shift
  done
  [ -z "$is_strict" ] || [ "$action:$root" = status: ] ||
    wrong_usage '--strict requires --status, and cannot be combined with --root, which tests no repository.'
  [ "$action" != status ] || [ -z "$undo$fixed_nodes$site_nodes$site_key" ] ||
    wrong_usage '--status shows the installed setup, so it cannot be combined with --undo, --node or --site.'
  [ -n "$undo" ] || [ "$action" = status ] || find_default_nodes
  [ -z "$fixed_nodes" ] || [ -z "$site_nodes" ] ||
    wrong_usage '--node sets a fixed list of nodes, so it cannot be combined with --site.'
}

# Exits with the status for wrong usage.
wrong_usage() { # MESSAGE
  fail "$1 Use --help to list the options." $EXIT_USAGE
}

# Validates and stores one option. ORIGIN tells the user in an error message where the value came from. It defaults to
# the option's name.
# Sets $root, $given_binary or $site_key, or appends to $fixed_nodes, $site_nodes, $families, $requested,
# $exclusions or $bases.
set_option() { # NAME VALUE [ORIGIN]
  case $2 in *:*@*) origin="${3:-$1} ***@${2##*@}" ;; *) origin="${3:-$1} $2" ;; esac
  case $1 in
    --node) parse_node "$2" && fixed_nodes="${fixed_nodes:+$fixed_nodes }$node" ;;
    --site) parse_node "$2" && site_nodes="${site_nodes:+$site_nodes }$node" ;;
    --site-key)
      case $2 in '' | *[!A-Za-z0-9_-]*) wrong_value "not a site key; \`imirror site show\` prints the key" ;; esac
      site_key=$2
      ;;
    --root)
      [ -d "$2" ] || wrong_value 'no such directory'
      root=${2%/}
      ;;
    --binary)
      [ -f "$2" ] || wrong_value 'no such file'
      given_binary=$2
      ;;
    --family)
      case $2 in
        default) members=$DEFAULT_GROUP ;;
        containers) members=$CONTAINER_GROUP ;;
        all) members=$FAMILIES ;;
        *) is_listed "$2" "${FAMILIES# }" && members=$2 ;;
      esac || wrong_value "expected one of default containers all$FAMILIES"
      requested="$requested $2"
      for member in $members; do is_listed "$member" "$families" || families="$families $member"; done
      ;;
    --exclude)
      excluded=${2#*://}
      excluded=${excluded%/}
      case $excluded in
        '' | [-/]* | *[!]A-Za-z0-9._~:/?\&=+%[-]*)
          wrong_value 'expected a host, a URL or the name of a repository, for example packages.example.org'
          ;;
      esac
      exclusions="$exclusions $excluded"
      ;;
    --base)
      case $2 in
        =* | *[[:space:]]*) ;;
        *=http://?* | *=https://?*) bases="$bases $2" && return ;;
      esac
      wrong_value 'expected ID=URL, for example epel=https://mirror.example.org/epel/9/'
      ;;
    *) wrong_usage "Unknown option: $1." ;;
  esac
}

# Exits with a usage error that names the invalid option value and the reason.
# Reads $origin.
wrong_value() { # REASON
  fail "$origin: $1" $EXIT_USAGE
}

# Validates the node address TEXT and converts it to the HOST:PORT form, which is safe to write into any configuration
# file.
# Sets $node.
parse_node() { # TEXT
  node=${1#http://}
  node=${node%/}
  case $node in
    \[*\]:*) host=${node%:*} port=${node##*:} ;;
    \[*\]) host=$node port=3142 ;;
    *:*:*) wrong_value 'put an IPv6 address in brackets, for example [2001:db8::1]:3142' ;;
    *:*) host=${node%:*} port=${node#*:} ;;
    *) host=$node port=3142 ;;
  esac
  case $host in
    \[*[!A-Za-z0-9:._-]*\]) false ;;
    \[*:*\]) ;;
    '' | -* | *[!A-Za-z0-9._-]*) false ;;
  esac || wrong_value 'not a valid host name; expected HOST:PORT, for example lab1.example.org:3142'
  case $port in
    '' | 0* | *[!0-9]* | ??????*) port=65536 ;;
  esac
  [ "$port" -lt 65536 ] || wrong_value 'not a valid port; expected HOST:PORT, for example lab1.example.org:3142'
  node=$host:$port
}

# Determines the node addresses if the command line has none. When a node serves this script, it inserts IMIRROR_SITE
# and IMIRROR_SITE_KEY at the top. IMIRROR_NODE in the environment is equivalent to --node.
# Reads $package. Sets $fixed_nodes or $site_nodes, $site_key and $is_served.
find_default_nodes() {
  [ -n "$fixed_nodes$site_nodes" ] || for name in ${IMIRROR_NODE:-}; do set_option --node "$name"; done
  if [ -z "$fixed_nodes$site_nodes" ] && [ -n "${IMIRROR_SITE:-}" ]; then
    for name in $IMIRROR_SITE; do set_option --site "$name"; done
    is_served=yes
  fi
  site_key=${site_key:-${IMIRROR_SITE_KEY:-}}
  [ -n "$fixed_nodes$site_nodes" ] || [ -z "$package" ] || read_package_settings
  [ -n "$fixed_nodes$site_nodes" ] || for name in $(installed_nodes); do
    if has_automatic_list || { [ -n "$site_key" ] && [ ! -e "$root$HERE/site" ]; }; then option=--site; else option=--node; fi
    set_option $option "$name" "$HERE/nodes:"
  done
  [ -z "$fixed_nodes$site_nodes" ] || return 0
  [ -z "$package" ] ||
    fail "No site is configured. Set \`site\` in $PACKAGE_SETTINGS and run imirror-setup." $EXIT_USAGE
  fail 'No node was specified. Use --node HOST:PORT or --site HOST:PORT.' $EXIT_USAGE
}

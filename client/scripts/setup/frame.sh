#!/bin/sh
# Configures this machine's package managers to try an IntelligentMirror node first, and to fall back to upstream if no node
# responds. The script needs root. It adds hooks for the package managers, and may install the package libdnf5-plugin-actions.
# For container tools, pip, Flatpak and OSTree, it edits their settings and starts imirror-nearest.service, which needs Python.
# Nothing runs until the last line has been read, so a truncated download changes nothing.

usage() {
  cat <<END
Configures this machine's package managers to try an IntelligentMirror node first and to fall back to upstream.

  --node HOST:PORT  use this node; repeat the option to list several nodes in order of preference
  --undo            delete this script's files and revert its edits; installed packages stay
  --dry-run         only show what would change
  --root DIRECTORY  set up the system under this directory, such as a mounted image
  --family NAME     set up only this package manager, one of$FAMILIES
  --base ID=URL     dnf, zypper: use this base URL for a repository that has only a mirror list
  --help            show this help
END
}

main() {
  LC_ALL=C
  export LC_ALL
  # Disable globbing, because URLs contain characters such as `?` and `*`.
  set -f
  umask 022
  newline='
'
  root='' nodes='' bases='' families='' undo='' dry_run='' of_site='' works='' edited='' is_locked=''
  arguments "$@"
  [ -n "$dry_run" ] || [ -w "$root/etc" ] || fail "nothing was changed: $root/etc is not writable; run this as root"
  # Files written under an unmounted mount point would be hidden after the transaction.
  if [ -n "${TRANSACTIONAL_UPDATE:-}" ] && is_not_mounted /usr/local; then
    fail "nothing was changed: /usr/local is not mounted in this transaction; run \`mount /usr/local\` first"
  fi
  [ -n "$dry_run" ] || lock
  make_work_folder
  if [ -n "$undo" ]; then take_back; else set_up; fi
}

# Succeeds if PATH is listed in fstab but is not mounted.
is_not_mounted() { # PATH
  grep -q "^[^#].*[[:space:]]$1[[:space:]]" "$root/etc/fstab" 2>/dev/null && ! grep -q " $root$1 " /proc/self/mounts
}

# The supported package managers. Each later section of the script appends its own names.
FAMILIES=''

set_up() {
  choose_nodes
  read_files
  # The list of installed files is written first and removed last, so that an interrupted setup can be undone.
  : >"$work/list"
  change "$root$HERE/files" "$work/list"
  keep_script
  family=-
  # shellcheck disable=SC2086
  write "$HERE/nodes" 644 printf '%s\n' $nodes
  [ -n "$bases" ] || bases=$(cat "$root$HERE/bases" 2>/dev/null)
  # shellcheck disable=SC2086
  [ -z "$bases" ] || write "$HERE/bases" 644 printf '%s\n' $bases
  chosen='' left_out=''
  for name in ${families:-$FAMILIES}; do prepare "$name"; done
  [ -n "$chosen" ] || nothing_set_up
  end_earlier
  keep_files
  if [ -n "$dry_run" ]; then
    show_changes
    for family in $chosen; do tell "$family: would try $(names "$nodes") first (not tested because of --dry-run)"; done
  else
    commit
    for name in $chosen; do try "$name"; done
    [ -n "$works" ] || nothing_set_up
    accept
  fi
  finish 'This machine is already set up with these settings.' "Setup complete. To undo it, run $SELF --undo"
  cat "$work/notes"
}

# Stages all files that one package manager needs.
prepare() { # FAMILY
  family=$1
  "${family}_place"
  if [ ! -e "$root$place" ]; then
    [ -z "$families" ] || fail "$family is not installed: $root$place does not exist"
    return 0
  fi
  staged=$changes taken=''
  cp "$work/files" "$work/before"
  earlier "$family"
  "${family}_files"
  if [ -n "$taken" ]; then
    changes=$staged
    mv "$work/before" "$work/files"
    leave "$family: cannot write $taken because somebody else's file already exists there"
  elif grep -q "^$family " "$work/files"; then
    chosen="$chosen $family"
  else
    left_out="$left_out $family"
  fi
}

# Tests one package manager after its files have been installed, and removes those files again if the test fails.
try() { # FAMILY
  family=$1 node=$alive ready='' why=''
  if [ -n "$root" ]; then
    tell "$family: will try $(names "$nodes") first (not tested under $root)"
  elif ! "${family}_check"; then
    withdraw "$family"
    leave "$family: ${why:-the imirror hook does not work on this machine}"
    return 0
  elif [ -n "$ready" ]; then
    tell "$family: cached by $(names "$nodes") from now on: $ready"
  else
    tell "$family: will try $(names "$nodes") first, but no repository was served from the cache during the test"
  fi
  [ -n "$root" ] || check_services
  works=yes
}

nothing_set_up() {
  cat "$work/said" >&2
  fail "nothing was changed: cannot set up${families:- any package manager on this machine}"
}

take_back() {
  read_files
  is_whole=yes
  for family in ${families:-$FAMILIES}; do
    earlier "$family"
    # Remove the keys that the setup added to files that imirror does not own.
    ! command -v "${family}_keys" >/dev/null || "${family}_keys" || lose "$edited: $why"
  done
  remove_files
  end_earlier
  if [ -n "$dry_run" ]; then
    show_changes
  else
    commit
    accept
  fi
  finish "imirror is not set up on this machine." 'Setup removed.'
  [ -n "$is_whole" ] || exit 4
}

# Prints the collected messages and then a summary, which depends on whether anything changed.
finish() { # UNCHANGED CHANGED
  cat "$work/said"
  if [ "$changed" = 0 ]; then
    say "$1"
  elif [ -n "$dry_run" ]; then
    say 'Dry run: nothing was changed.'
  else
    say "$2"
  fi
}

# --- Arguments

arguments() {
  while [ $# -gt 0 ]; do
    case $1 in
      --undo) undo=yes ;;
      --dry-run) dry_run=yes ;;
      --node | --root | --family | --base)
        [ $# -gt 1 ] || fail "$1 requires a value. Use --help to list the options." 2
        option "$1" "$2"
        shift
        ;;
      --*=*) option "${1%%=*}" "${1#*=}" ;;
      --help | -h)
        usage
        exit 0
        ;;
      *) fail "Unknown option: $1. Use --help to list the options." 2 ;;
    esac
    shift
  done
  [ -z "$undo" ] || return 0
  # The copy of this script that is installed on a client starts with a line that sets IMIRROR_NODE.
  [ -n "$nodes" ] || for name in ${IMIRROR_NODE:-}; do option --node "$name"; done
  # A script served by a node starts with a line that sets IMIRROR_SITE to some of the nodes in that site.
  [ -n "$nodes" ] || for name in ${IMIRROR_SITE:-}; do option --node "$name" && of_site=yes; done
  [ -n "$nodes" ] || fail "No node was specified. Use --node HOST:PORT." 2
}

option() { # NAME VALUE
  case $1 in
    --node)
      node_name "$2"
      nodes="${nodes:+$nodes }$node"
      ;;
    --root)
      [ -d "$2" ] || fail "--root $2: no such directory" 2
      root=${2%/}
      ;;
    --family)
      case " $FAMILIES " in
        *" $2 "*) families="$families $2" ;;
        *) fail "--family $2: expected one of$FAMILIES" 2 ;;
      esac
      ;;
    --base)
      case $2 in
        =* | *[[:space:]]*) ;;
        *=http://?* | *=https://?*) bases="$bases $2" && return ;;
      esac
      fail "--base $2: expected ID=URL, for example epel=https://mirror.example.org/epel/9/" 2
      ;;
    *) fail "Unknown option: $1. Use --help to list the options." 2 ;;
  esac
}

# Validates TEXT and sets $node to the HOST:PORT form, which is safe to write into any configuration file.
node_name() { # TEXT
  node=${1#http://}
  node=${node%/}
  case $node in
    \[*\]:*) host=${node%:*} port=${node##*:} ;;
    \[*\]) host=$node port=3142 ;;
    *:*:*) fail "--node $1: put an IPv6 address in brackets, for example [2001:db8::1]:3142" 2 ;;
    *:*) host=${node%:*} port=${node#*:} ;;
    *) host=$node port=3142 ;;
  esac
  case $host in
    \[*:*\])
      characters=${host#?}
      characters=${characters%?}
      ;;
    '' | -* | *:*) characters=' ' ;;
    *) characters=$host ;;
  esac
  case $characters in
    *[!A-Za-z0-9:._-]*) fail "--node $1: not a valid host name; expected HOST:PORT, for example lab1.example.org:3142" 2 ;;
  esac
  case $port in
    '' | 0* | *[!0-9]* | ??????*) port=65536 ;;
  esac
  [ "$port" -lt 65536 ] || fail "--node $1: not a valid port; expected HOST:PORT, for example lab1.example.org:3142" 2
  node=$host:$port
}

# --- Messages

fail() { # MESSAGE [STATUS]
  printf 'imirror: %s\n' "$1" >&2
  exit "${2:-1}"
}

say() { # TEXT
  printf '%s\n' "$1"
}

# Queues a message to be printed before the final summary.
tell() { # TEXT
  say "$1" >>"$work/said"
}

# Reports, once, something that the script has skipped. Credentials are removed from URLs.
leave() { # "SUBJECT: REASON" [HEADING]
  line=$(say "${2:-Not cached}: $1" | sed 's,://[^/@ ]*@,://,g')
  grep -qxF -e "$line" "$work/said" || tell "$line"
}

# Queues a message to be printed after the final summary.
note() { # TEXT
  say "$1" >>"$work/notes"
}

# Records that a node has served this repository during the test.
ready() { # NAME
  case ", $ready, " in *", $1, "*) ;; *) ready="${ready:+$ready, }$1" ;; esac
}

# Prints the words as a comma-separated list.
names() { # "WORD…"
  say "$1" | sed 's/ /, /g'
}

# --- Installing a copy of this script, so that the setup can be undone without a node

SELF=/usr/local/sbin/imirror-setup

keep_script() {
  family=-
  if is_script "$0"; then
    cp "$0" "$work/script"
  else
    # The script was read from a pipe, so it has to be downloaded again.
    get 10 "http://$alive/-/setup.sh" >"$work/script"
  fi
  is_script "$work/script" || cp "$root$SELF" "$work/script" 2>/dev/null
  if is_script "$work/script"; then
    write "$SELF" 755 kept_script
  else
    note "$SELF could not be written. To undo the setup: curl -fsS http://${nodes%% *}/-/setup | sh -s -- --undo"
  fi
}

kept_script() {
  printf "#!/bin/sh\nIMIRROR_NODE='%s'\n" "$nodes"
  sed '1,2{/^#!/d;/^IMIRROR_[A-Z]*=/d;}' "$work/script"
}

# Succeeds if FILE is a complete copy of this script.
is_script() { # FILE
  [ -f "$1" ] && [ "$(sed -n '$p' "$1")" = "$LAST" ]
}

# The last line of the assembled script. The braces make any truncated form of this line a syntax error.
LAST='{ main "$@"; }'

# --- Choosing nodes

# Probes all nodes in parallel. Sets $nodes to those to configure, and $alive to the first one that responds.
choose_nodes() {
  reached=" $(
    for node in $nodes; do
      ! is_node "$node" || printf '%s ' "$node" &
    done
    wait
  )"
  alive='' lasting=''
  for node in $nodes; do
    case $reached in
      *" $node "*)
        [ -z "$of_site" ] || lasting_name "$node"
        alive=${alive:-$node}
        lasting="${lasting:+$lasting }$node"
        ;;
      *)
        # The site lists only running nodes, so this machine probably has no route to this one. Skip it.
        [ -z "$of_site" ] || continue
        [ -n "$root" ] || has_address "$node" || fail "--node $node: cannot resolve the host name; nothing was changed"
        no_answer "$node"
        lasting="${lasting:+$lasting }$node"
        ;;
    esac
  done
  nodes=${lasting:-$nodes}
}

no_answer() { # NODE
  refusal=$(get 2 "http://$1/-/setup" | sed -n "s/^# Refused: //p")
  printf 'imirror: warning: %s\n' "${refusal:-no node responds at $1. If the node is running, check that its firewall allows this machine}" >&2
}

# A node's IP address can change, so prefer its host name if that name resolves to the same address on this machine.
# Stores the preferred name in $node.
lasting_name() { # NODE
  name=$(get 2 "http://$1/-/api/status" | sed -n 's/^{"node":{"name":"\([A-Za-z0-9.-]\{1,\}\)".*/\1/p')
  address=${1%:*}
  address=${address#[}
  [ -n "$name" ] || return 0
  case $newline$(timeout 2 getent ahosts "$name" 2>/dev/null) in *"$newline${address%]} "*) node=$name:${1##*:} ;; esac
}

has_address() { # NODE
  case ${1%:*} in
    \[* | *[0-9].*[0-9].*[0-9].*[0-9]) ;;
    *) ! command -v getent >/dev/null || timeout 2 getent hosts "${1%:*}" >/dev/null ;;
  esac
}

# --- Helpers for the later sections

# Runs COMMAND once for each matching file, with the file as its last argument.
each() { # DIRECTORY PATTERN COMMAND…
  folder=$1 pattern=$2
  shift 2
  set +f
  # shellcheck disable=SC2086
  for file in "$folder"/$pattern; do
    set -f
    [ ! -e "$file" ] || "$@" "$file"
  done
  set -f
}

# Succeeds if FILE exists in one of the library directories under /usr.
has_library() { # FILE
  found=''
  for libraries in lib lib64 'lib/*'; do each "$root/usr" "$libraries/$1" is_found; done
  [ -n "$found" ]
}

is_found() {
  found=$1
}

# Prints a self-contained shell program: the marker line, client.sh and the program NAME.
shell_program() { # NAME
  say '#!/bin/sh'
  say "# $OURS; $SELF --undo deletes it."
  program client.sh
  program "$1"
}

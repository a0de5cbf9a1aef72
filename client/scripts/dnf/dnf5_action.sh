
# --- libdnf5's `actions` plugin runs this script after reading the repositories. The script sends JSON requests on
# standard output and reads the responses from standard input. The argument is the stage for `dnf-repositories`.

set -f
exec 3<&0 4>&2
[ -n "${IMIRROR_CHECK:-}" ] || exec 2>/dev/null

# Sends one JSON request to dnf5's `actions` plugin, and exits if dnf5 does not respond.
# Sets $reply, and appends it to $replies.
call_dnf() { # OPERATION DOMAIN ARGUMENTS
  printf '{"op":"%s","domain":"%s","args":{%s}}\n' "$@"
  IFS= read -r reply <&3 || exit 0
  replies=$replies$reply$newline
}

# Queries dnf5 for the values of configuration options.
# Sets $reply, and appends each response to $replies.
query_options() { # KEY…
  for key; do call_dnf get conf "\"key\":\"$key\""; done
}

# Prints dnf5's collected JSON responses as `KEY=VALUE` and `ID.KEY=VALUE` lines. Omits dnf5's internal repositories,
# such as @System and @commandline, which download nothing but would count as repositories that bypass the node.
# Reads $replies.
print_values() {
  printf %s "$replies" | sed 's/" *}\([],]\| \]\)/"\n/g' |
    sed -n -e '/"key": "@/d' -e 's/\\\(["\\/]\)/\1/g' \
      -e 's/.*"\(key\|name\)": "\([^"]*\)", "value": "\(.*\)".*/\2=\3/p' | sort
}

# Converts `ID.KEY=VALUE` lines to the format of .repo files.
# Uses no variables.
print_sections() {
  last=''
  while IFS= read -r line; do
    id=${line%%=*}
    id=${id%.*}
    [ "$id" = "$last" ] || printf '[%s]\n' "$id"
    printf '%s\n' "${line#"$id."}"
    last=$id
  done
}

# Prints an `ID` line for each repository in the .repo files, and an `ID.metalink` or `ID.mirrorlist` line if the
# repository sets that option. The caller then queries only the options that are set, because dnf5 logs an error when an
# unset option is queried. This function replaces its shell with sed, so it must run in a subshell.
# Reads $main.
print_list_options() {
  directories=${main#*"${newline}reposdir="} IFS=', '
  set +f --
  for directory in ${directories%%"$newline"*} /etc/dnf/repos.override.d /usr/share/dnf5/repos.override.d; do
    for file in "$directory"/*.repo; do [ ! -f "$file" ] || set -- "$@" "$file"; done
  done
  exec sed -n -e '/^\[/{s/^\[\([^]]*\).*/\1/;h;p;}' \
    -e '/^\(metalink\|mirrorlist\)[ =]/{s/[ =].*//;G;s/\(.*\)\n\(.*\)/\2.\1/p;}' "$@"
} </dev/null 2>/dev/null

# Queries the options that depend on one setting of a repository: the login for its proxy, or its mirror list.
# Reads $line, $written. Sets $reply, and appends each response to $replies.
query_dependent_options() {
  id=${line%%=*} id=${id%.*}
  case ${line#"$id."} in
    proxy=?*) query_options "$id.proxy_username" "$id.proxy_password" "$id.proxy_auth_method" ;;
    enabled=1)
      for list in metalink mirrorlist; do
        case $written in
          *"$newline$id.$list$newline"*) ;;
          *"$newline$id$newline"*) continue ;;
        esac
        query_options "$id.$list"
        case $reply in *'"value": "'[!\"]*) break ;; esac
      done
      ;;
  esac
}

# Succeeds if the first call has left the repositories unchanged, and the transaction takes packages from one.
# Sets $reply, $replies.
has_deferred_downloads() {
  call_dnf get actions_vars '"name":"imirror"'
  case $reply in *deferred*) ;; *) return 1 ;; esac
  call_dnf get trans_packages '"output":["repo_id"],"filters":[{"key":"direction","value":"IN"}]'
  case $reply in *'"repo_id": "'[!@]*) call_dnf set actions_vars '"name":"imirror"' ;; *) return 1 ;; esac
}

[ "$1" != packages ] || has_deferred_downloads || exit 0
replies=''
query_options cacheonly cachedir system_cachedir reposdir optional_metadata_types
for name in basearch releasever; do call_dnf get vars "\"name\":\"$name\""; done
main=$(print_values)
case $main in *cacheonly=none*) ;; *) exit ;; esac
replies=''
query_options '*.enabled' '*.baseurl' '*.proxy' '*.username' '*.sslclientcert' '*.pkg_gpgcheck' '*.repo_gpgcheck' \
  '*.fastestmirror' '*.max_parallel_downloads' '*.max_downloads_per_mirror' '*.throttle' '*.metadata_expire' \
  '*.countme' '*.sslcacert' '*.sslverify' '*.user_agent'
written=$newline$(print_list_options)$newline
for_each_line "$(print_values)" query_dependent_options
changes=$({ printf '%s\n' "$main" && print_values | print_sections; } | "$HERE/dnf-repositories" "$PPID" "$1" 2>&4)
[ $? != 3 ] || call_dnf set actions_vars '"name":"imirror","value":"deferred"'
printf %s "${changes:+$changes$newline}" | {
  kept=''
  while read -r id key new; do
    # A repository URL on dnf's command line overrides the node's URL. In that case, leave the repository's other
    # settings unchanged too.
    [ "$id" != "$kept" ] || continue
    # If any repository keeps a URL from the command line, it bypasses the node, so do not raise
    # `max_parallel_downloads`. The lines for that key come last in the input, when $kept is final.
    case $key:$kept:$new in max_parallel_downloads:[!:]* | user_agent:[!:]* | *[\"\\]*) continue ;; esac
    call_dnf set conf "\"key\":\"$id.$key\",\"value\":\"$new\""
    node=${new#*://}
    case $new in http:*) expected=/${node%%/*} ;; file:*) expected=/imirror- ;; *) continue ;; esac
    case $reply in *"$expected"*) ;; *) kept=$id ;; esac
  done
  [ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2
}

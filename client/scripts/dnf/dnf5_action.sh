
# --- libdnf5's `actions` plugin runs this script after reading the repositories. The script sends JSON requests on
# standard output and reads the responses from standard input. The argument is the stage for `dnf-repositories`.
# If PackageKit starts without a network, it bypasses the cache until it refreshes or restarts.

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

# Runs COMMAND for each option in a response. A value ends at its first quotation mark, and keeps its backslashes.
# Sets $option, $value.
for_each_option() { # RESPONSE COMMAND
  while :; do
    case $1 in *'"key": "'*) set -- "${1#*'"key": "'}" "$2" ;; *) break ;; esac
    option=${1%%\"*} value=${1#*'"value": "'} && value=${value%%\"*}
    "$2"
  done
}

# Converts dnf5's collected JSON responses to the input of `dnf-repositories`. Omits dnf5's internal repositories, such
# as @System and @commandline, which download nothing but would count as repositories that bypass the node.
# Reads $replies. Sets $main, $sections.
convert_replies() {
  # A response is one line with a list of options, such as:
  #   … [ { "key": "epel.baseurl", "value": "http:\/\/host\/" }, { "key": "@System.baseurl", "value": "" } ] …
  # sed handles one option in each cycle:
  #   1. It ends the line after the first option, saves both parts (h), and keeps only that option.
  #   2. It drops an internal repository, and removes JSON's backslashes.
  #   3. It prints a repository's option as `epel]baseurl=http://host/`, and any other option or variable as `NAME=VALUE`.
  #   4. It restores both parts (g), and starts again with the second (D).
  values=$(
    exec sed -n -e 's/" *}\([],]\| \]\)/"\n/' -e h -e 's/\n.*//' -e 's/.*"key": "@.*//' -e 's/\\\(["\\/]\)/\1/g' \
      -e 's/.*"key": "\([^"]*\)\.\([^".]*\)", "value": "\(.*\)".*/\1]\2=\3/p' \
      -e 's/.*"\(key\|name\)": "\([^"]*\)", "value": "\(.*\)".*/\2=\3/p' -e g -e D <<END
$replies
END
  )
  # An ID can contain dots, but no bracket, so the lines of each repository stay together.
  values=$(
    LC_ALL=C exec sort <<END
$values
END
  )
  main='' sections='' last=''
  for_each_line "$values" add_value
}

# Appends a `KEY=VALUE` line to $main, or an `ID]KEY=VALUE` line to $sections in the format of .repo files.
# Reads $line. Sets $last.
add_value() {
  id=${line%%=*}
  case $id in *\]*) id=${id%\]*} ;; *) main=$main$line$newline && return ;; esac
  [ "$id" = "$last" ] || sections="${sections}[$id]$newline"
  sections=$sections${line#"$id]"}$newline last=$id
}

# Reads $value. Sets $directories.
save_directories() {
  replace_all "$value" '\/' /
  directories=$replaced
}

# Prints an `ID` line for each repository in the .repo files, and an `ID.metalink` or `ID.mirrorlist` line if the
# repository sets that option. The caller then queries only the options that are set, because dnf5 logs an error when an
# unset option is queried. This function replaces its shell with sed, so it must run in a subshell.
# Reads $directories.
print_list_options() {
  IFS=', '
  set +f --
  for directory in $directories /etc/dnf/repos.override.d /usr/share/dnf5/repos.override.d; do
    for file in "$directory"/*.repo; do [ ! -f "$file" ] || set -- "$@" "$file"; done
  done
  # sed prints and saves (h) the ID in `[epel]`, and appends it (G) to turn `metalink=URL` into `epel.metalink`.
  exec sed -n -e '/^\[/{s/^\[\([^]]*\).*/\1/;h;p;}' \
    -e '/^\(metalink\|mirrorlist\)[ =]/{s/[ =].*//;G;s/\(.*\)\n\(.*\)/\2.\1/p;}' "$@"
} </dev/null 2>/dev/null

# Queries the options that depend on one setting of a repository: the login for its proxy, or its mirror list.
# Reads $option, $value, $written. Sets $reply, and appends each response to $replies.
query_dependent_options() {
  id=${option%.*}
  case $id in @*) return ;; esac
  case ${option##*.}=$value in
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

# Applies one `ID KEY VALUE` line.
# Reads $line. Sets $kept to the last repository that has kept its own URL.
apply_change() {
  id=${line%% *} key=${line#* } && new=${key#* } key=${key%% *}
  # A repository URL on dnf's command line overrides the node's URL. In that case, leave the repository's other
  # settings unchanged too.
  [ "$id" != "$kept" ] || return 0
  # If any repository keeps a URL from the command line, it bypasses the node, so do not raise
  # `max_parallel_downloads`. The lines for that key come last in the input, when $kept is final.
  case $key:$kept:$new in max_parallel_downloads:[!:]* | user_agent:[!:]* | *[\"\\]*) return 0 ;; esac
  call_dnf set conf "\"key\":\"$id.$key\",\"value\":\"$new\""
  node=${new#*://}
  case $new in http:*) expected=/${node%%/*} ;; file:*) expected=/imirror- ;; *) return 0 ;; esac
  case $reply in *"$expected"*) ;; *) kept=$id ;; esac
}

[ "$1" != packages ] || has_deferred_downloads || exit 0
replies='' directories='' kept=''
query_options cacheonly
case $reply in
  *'"value": "none"'*) ;;
  *)
    query_options cachedir
    for_each_option "$reply" save_directories
    exec "$HERE/dnf-cache" --before-cache-only "$directories" </dev/null >/dev/null 2>&4
    ;;
esac
query_options pluginpath cachedir system_cachedir optional_metadata_types reposdir
for_each_option "$reply" save_directories
for name in basearch releasever; do call_dnf get vars "\"name\":\"$name\""; done

written=$newline$(print_list_options)$newline
for name in enabled proxy; do
  query_options "*.$name"
  for_each_option "$reply" query_dependent_options
done
query_options '*.baseurl' '*.username' '*.sslclientcert' '*.pkg_gpgcheck' '*.repo_gpgcheck' '*.fastestmirror' \
  '*.max_parallel_downloads' '*.max_downloads_per_mirror' '*.throttle' '*.metadata_expire' '*.countme' '*.sslcacert' \
  '*.sslverify' '*.user_agent'
case $replies in *'.sslclientcert", "value": "'[!\"]*) query_options '*.sslclientkey' ;; esac
convert_replies

changes=$(
  exec "$HERE/dnf-repositories" "$PPID" "$1" 2>&4 <<END
may_use_logins=yes
$main$sections
END
)
[ $? != 3 ] || call_dnf set actions_vars '"name":"imirror","value":"deferred"'
for_each_line "$changes" apply_change
[ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2

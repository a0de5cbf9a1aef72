
# --- Passing the node's URLs to dnf5 as `--setopt` options, which needs no plugin

# Prints the repository settings that point dnf5 to a node. They are computed from dnf5's configuration dump, for which
# dnf5 is run with only the arguments that select or configure repositories.
# Reads $program, $sets_no_proxy.
print_changes() { # ARGUMENT…
  takes_value=''
  for word; do
    shift
    case $takes_value:${word%%=*} in
      yes:*) takes_value='' ;;
      :--setopt | :--repofrompath | :--releasever | :--repo | :--repoid | :--enable-repo | :--enablerepo | \
        :--disable-repo | :--disablerepo | :--installroot | :--forcearch | :--config | :-c)
        [ "$word" != "${word%%=*}" ] || takes_value=yes
        ;;
      :--use-host-config | :--no-gpgchecks | :--nogpgcheck) ;;
      *) continue ;;
    esac
    set -- "$@" "$word"
  done
  [ -z "$takes_value" ] || return
  exec_as_caller LC_ALL=C "$program" "$@" --dump-variables --dump-main-config --dump-repo-config='*' 2>/dev/null |
    sed -e "1i sets_no_proxy=$sets_no_proxy" -e 's/^======== "\(.*\)" repository.*/[\1]/' | "$HERE/dnf-repositories" $$
} </dev/null

# Finds the options for a command line. There are none if it sets a repository's URL or forbids downloads, or if it names
# a pipe, because querying dnf5's settings would consume the pipe's input.
# Reads $program, $IMIRROR_CHECK. Sets $options, one per line, and $variable if dnf5 needs a `no_proxy=VALUE`.
find_dnf5_options() { # ARGUMENT…
  options='' variable='' sets_no_proxy=yes
  case " $*" in
    *.baseurl=* | *.metalink=* | *.mirrorlist=* | *' -C'* | *' --cacheonly'*) return ;;
    *[\ =]/dev/fd/* | *[\ =]/dev/stdin* | *[\ =]/proc/*) return ;;
  esac
  [ -z "${IMIRROR_CHECK:-}" ] || echo 'imirror: done' >&2
  for_each_line "$(print_changes "$@")" add_dnf5_option
}

# Converts one `ID KEY VALUE` line.
# Reads $line. Appends to $options, or sets $variable.
add_dnf5_option() {
  setting=${line#* } && setting=${setting%% *}=${setting#* }
  case $setting in
    no_proxy=*) variable=$setting ;;
    *) options=$options--setopt=${line%% *}.$setting$newline ;;
  esac
}

# Replaces this process with dnf5.
# Reads $program, $options, $variable.
exec_dnf5() { # ARGUMENT…
  set -f
  IFS=$newline
  # shellcheck disable=SC2086
  set -- $options "$@"
  unset IFS
  exec_as_caller ${variable:+"$variable"} "$program" "$@"
}

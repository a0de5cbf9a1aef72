
# --- Reads dnf's command line

# Sets $command_kind to what only the command line of the dnf process can tell:
#   urls      it prints URLs, which must be those of upstream
#   local     it does not refresh expired metadata
#   query     it downloads no packages
#   download  it downloads outside a transaction, whatever is cached. So can any other program that uses dnf's library
#   other     anything else
# Sets $is_refreshing if the command expires all metadata, and $loads_repositories if it is known to load them all.
# Sets $is_timer for `makecache --timer`, which often does nothing.
# Sets $refuses_old_copies if the command can downgrade packages, if its exit status says whether updates exist, or if it
# is a service.
classify_command() { # PROCESS
  command_kind=download words='' is_refreshing='' loads_repositories='' sets_urls='' is_timer='' refuses_old_copies=''
  # shellcheck disable=SC2046
  set -- $(exec tr '\0 ' '\n_' <"/proc/$1/cmdline")
  case ${1##*/} in packagekitd | dnf5daemon-server) refuses_old_copies=yes ;; esac
  # Skip an interpreter and its options.
  while [ $# -gt 0 ]; do
    case ${1##*/} in
      dnf | dnf[45] | dnf-3 | dnf5-in-front | yum | microdnf) break ;;
      # These programs stand for one subcommand.
      repoquery | reposync) words=${1##*/}/ && break ;;
      yumdownloader) words=download/ && break ;;
    esac
    shift
  done
  [ $# -gt 0 ] && shift || return 0
  previous=''
  for word; do
    case $word in
      --url | --urls | --location | --dump-* | *'%{location}'* | *'%{remote_location}'*) command_kind=urls && return ;;
      -u) case $words in download/* | reposync/*) command_kind=urls && return ;; esac ;;
      --complete=* | --help | -h | --version | installed | --installed) command_kind=local && return ;;
      --tim* | timer) is_timer=yes ;;
      --refresh) is_refreshing=yes ;;
      --assumen*) refuses_old_copies=yes ;;
      *.baseurl=* | *.mirrorlist=*) sets_urls=yes ;;
      -* | *[!a-z-]*) ;;
      *) takes_value "$previous" || words=$words$word/ ;;
    esac
    previous=$word
  done
  case /$words in
    */check-update/* | */check-upgrade/* | */distro-sync/* | */distrosync/* | */dsync/* | \
      */distribution-synchronization/* | */offline-distrosync/* | */system-upgrade/*)
      refuses_old_copies=yes
      ;;
  esac
  case $words in
    repo/* | repolist/* | repoinfo/* | config-manager/*) command_kind=urls ;;
    remove/* | rm/* | erase/* | autoremove/* | clean/* | check/* | mark/* | leaves/* | copr/* | repomanage/* | \
      history/list/* | history/info/* | history/store/* | versionlock/list/* | versionlock/clear/* | \
      versionlock/delete/* | offline/* | status/* | *-*/status/ | *-*/clean/ | *-*/log/ | *-*/reboot/)
      command_kind=local
      ;;
    search/* | info/* | list/* | repoquery/*) command_kind=query ;;
    system-upgrade/* | offline-*) command_kind=other ;;
    *download/* | *reposync/* | manifest/*) ;;
    *) command_kind=other ;;
  esac
  case $sets_urls${words%%/*} in
    install | reinstall | upgrade | update | downgrade | distro-sync | swap | makecache | check-upgrade | check-update | \
      search | provides)
      loads_repositories=yes
      ;;
  esac
  case $is_refreshing$command_kind in yesquery | yesother) command_kind=download ;; esac
} 2>/dev/null

# Succeeds if the word after OPTION is its value, and not a subcommand. These are the options that can precede one.
# Uses no variables.
takes_value() { # OPTION
  case $1 in
    --repo | --repoid | --enablerepo | --disablerepo | --enable-repo | --disable-repo | --releasever | --forcearch) ;;
    -x | --exclude | --excludepkgs | --disableexcludes | --disableexcludepkgs | --color | --comment | -c | --config) ;;
    --enableplugin | --disableplugin | --enable-plugin | --disable-plugin | --rpmverbosity | --destdir) ;;
    *) return 1 ;;
  esac
}


# === The imirror-client package. When the package is installed, it provides this script, the imirror binary and the
# hooks, and the setup only creates symbolic links to those files.

PACKAGE_DIRECTORY=/usr/lib/imirror-client
PACKAGE_BINARY=/usr/libexec/imirror-client/imirror
PACKAGE_SCRIPT=/usr/sbin/imirror-setup
PACKAGE_SETTINGS=/etc/imirror-client.conf

# Detects whether this script was installed by the imirror-client package. If the package is installed and this is
# another copy, such as a download, runs the package's script instead. The other copy would replace the links to the
# package's files with regular files.
# Sets $package to the package's directory or to nothing, and $SELF.
use_package() { # ARGUMENT…
  package=''
  if [ -n "${IMIRROR_PACKAGED:-}" ]; then
    package=$PACKAGE_DIRECTORY SELF=$PACKAGE_SCRIPT
  elif [ -x $PACKAGE_DIRECTORY/imirror ] && [ -x $PACKAGE_SCRIPT ]; then
    case " $* " in *' --root / '*) ;; *' --root'[' =']*) return 0 ;; esac
    export IMIRROR_SITE IMIRROR_SITE_KEY
    exec $PACKAGE_SCRIPT "$@"
  fi
}

# Reads the package's configuration file, which has `KEY = VALUE…` lines. The file is parsed and never executed.
# Sets $fixed_nodes and $site_nodes, and $site_key and $families unless the command line has set them. Puts the file's
# exclusions before those in $exclusions.
read_package_settings() {
  [ -e "$root$PACKAGE_SETTINGS" ] || return 0
  settings=$(sed -e 's/#.*//' -e 's/=/ /' "$root$PACKAGE_SETTINGS") || fail "cannot read $root$PACKAGE_SETTINGS"
  given_key=$site_key given_families=$families given_exclusions=$exclusions exclusions='' line_number=0
  while read -r key values; do
    line_number=$((line_number + 1))
    position="$PACKAGE_SETTINGS, line $line_number"
    case $key in
      '') continue ;;
      site | node | exclude) option=--$key ;;
      family) if [ -z "$given_families" ]; then option=--family; else continue; fi ;;
      site_key)
        # The message omits the value, which could be the secret token.
        case ${#values}:$values in
          0: | 47:imk_*) option=--site-key ;;
          *) fail "$position: not a site key; \`imirror site show\` prints the key" $EXIT_USAGE ;;
        esac
        ;;
      *) fail "$position: unknown key \`$key\`; expected site, site_key, node, family or exclude" $EXIT_USAGE ;;
    esac
    for value in $values; do set_option "$option" "$value" "$position: $key ="; done
    [ -z "$fixed_nodes" ] || [ -z "$site_nodes" ] ||
      fail "$position: \`node\` sets a fixed list of nodes, so it cannot be combined with \`site\`" $EXIT_USAGE
  done <<END
$(print_line "$settings" | tr "\\r\"'," '    ')
END
  site_key=${given_key:-$site_key} exclusions=$exclusions$given_exclusions
}

# Prints a hook program as the setup would install it. Prints nothing for client.sh and environment.sh, which are only
# included in other programs. deploy/packages calls this function to create the files in $PACKAGE_DIRECTORY/scripts.
# Sets $SELF, $root.
print_packaged_program() { # NAME ROOT
  # The `#!` line depends on the shell of the system under ROOT.
  SELF=$PACKAGE_SCRIPT root=$2
  case $1:$(program "$1") in
    client.sh:* | environment.sh:*) ;;
    *.py:* | *.pl:* | "$1:#!"*) program "$1" ;;
    *) shell_program "$1" ;;
  esac
}

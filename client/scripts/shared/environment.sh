
# --- Isolation from the caller's environment. This part comes first in every installed shell program. It saves the
# caller's variables and umask for `exec_as_caller`, and replaces them with fixed ones.

# Restart bash in privileged mode (-p), in which it ignores the caller's exported functions, SHELLOPTS and BASHOPTS.
# shellcheck disable=SC3028
case ${BASH_VERSINFO+bash}:$- in bash:*p*) ;; bash:*) exec "$BASH" --posix -p "$0" "$@" ;; esac

{
  # SHELLOPTS and BASHOPTS now describe this shell instead of the caller's. They are read-only, so stop exporting them.
  # shellcheck disable=SC3028,SC3045
  [ -z "${BASH_VERSINFO+bash}" ] || export -n SHELLOPTS BASHOPTS
  # Shell commands that restore the caller's environment.
  imirror_caller=$(
    # The `#!` line may have saved the original LC_ALL as IMIRROR_LC_ALL. See `interpreter_line` in the setup script.
    # shellcheck disable=SC2030
    case ${IMIRROR_LC_ALL-unset} in unset) ;; '') unset LC_ALL ;; *) LC_ALL=$IMIRROR_LC_ALL ;; esac
    unset IMIRROR_LC_ALL
    # shellcheck disable=SC3028,SC3045
    [ -z "${BASH_VERSINFO+bash}" ] || export -n BASH_VERSINFO UID EUID PPID
    export -p
    printf 'umask ' && umask
  )
  unset IFS
  set -f
  for imirror_word in $imirror_caller; do
    case ${imirror_word%%=*} in
      '' | [0-9]* | *[!A-Za-z0-9_]* | imirror_*) ;;
      # Keep the variables that the shell itself maintains.
      _ | BASH* | SHELLOPTS | *UID | PPID | OPTIND | PWD | OLDPWD | SHLVL) ;;
      # Keep the variables that set the package manager's proxy, CA certificates, configuration paths and resolver.
      *_proxy | *_PROXY | SSL_CERT_* | CURL_CA_BUNDLE | HOME | XDG_RUNTIME_DIR | APK_CONFIG | ZYPP_CONF) ;;
      RES_OPTIONS | LOCALDOMAIN | IMIRROR_CHECK | _imirror_relay) ;;
      *) unset "${imirror_word%%=*}" ;;
    esac
  done
  set +f
  unset IMIRROR_LC_ALL
  # shellcheck disable=SC2031
  export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin
  umask 022
  # A shell resets IFS when it starts, so read the caller's value from /proc. The appended dot stops the command
  # substitution from removing trailing newlines.
  case $imirror_caller in
    *'export IFS='*)
      imirror_ifs=$(tr '\0\n' '\n\1' </proc/$$/environ | sed -n 's/^IFS=\(.*\)/\1./p' | tr '\1' '\n')
      [ -z "$imirror_ifs" ] || imirror_caller="$imirror_caller; IFS=\${imirror_ifs%.}"
      ;;
  esac
} 2>/dev/null

# Replaces this process with PROGRAM, which gets the caller's environment plus the given variables.
# Reads $imirror_caller, $imirror_ifs.
exec_as_caller() { # [NAME=VALUE…] /PROGRAM ARGUMENT…
  { unset LC_ALL PATH && eval "$imirror_caller"; } 2>/dev/null
  while [ "$1" = "${1#/}" ]; do
    export "${1?}"
    shift
  done
  exec "$@"
}

# Removes a variable from the environment of this program and of the package manager.
# Sets $imirror_caller.
unset_for_caller() { # NAME
  unset "$1"
  imirror_caller="$imirror_caller
unset $1"
}


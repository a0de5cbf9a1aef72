#!/bin/sh
# Takes the place of go, pixi, conda or hf in the PATH of a command that `imirror client exec` runs. It decides at
# each call, so it respects settings that depend on the working directory or that the command has just changed.
#
# `src/tools/exec/wrappers.rs` fills in the first two values below. All variables of the main shell start with
# `_imirror`, because an assignment to a variable that the caller has exported would reach the tool.
_imirror_program=@PROGRAM@
_imirror_directory=@DIRECTORY@
_imirror_address=${_imirror_proxy_address-}
_imirror_tool=${0##*/}

# Prints the first argument that is not an option. Uses no variables.
print_subcommand() ( # ARGUMENT…
  for word; do
    case $word in -*) ;; *) printf '%s\n' "$word" && return ;; esac
  done
)

# Prints the GOPROXY that puts the local proxy first. Fails unless Go uses the defaults of its installation.
# Reads _imirror_program and _imirror_address.
print_go_proxy() (
  export GOTOOLCHAIN=local
  defaults=$(GOENV=off GOPROXY='' GOSUMDB='' "$_imirror_program" env GOPROXY GOSUMDB) &&
    [ "$("$_imirror_program" env GOPROXY GOSUMDB)" = "$defaults" ] || return
  set -f
  # shellcheck disable=SC2086
  set -- $defaults
  case $#:$1:$2 in *:off | *,*,* | *\|*) return 1 ;; 2:https://*,direct:*) ;; *) return 1 ;; esac
  host=${1#https://}
  host=${host%,direct}
  case $host in */*) return 1 ;; esac
  printf '%s\n' "http://$_imirror_address/go/${2%%+*}/$host|$1"
)

# Creates a PIXI_HOME that has the user's own files and settings, and the local proxy as a mirror. Prints its path.
# Fails if pixi has a mirror or a proxy of its own, or would send requests for 127.0.0.1 to a proxy.
# Reads _imirror_program, _imirror_directory and _imirror_address.
create_pixi_home() ( # ARGUMENT…
  case ${http_proxy-}${HTTP_PROXY-}${all_proxy-}${ALL_PROXY-}:,${NO_PROXY-${no_proxy-}}, in
    :* | *,127.0.0.1,*) ;;
    *) return 1 ;;
  esac
  manifest='' previous=''
  for word; do
    case $previous:$word in -m:* | --manifest-path:*) manifest=$word ;; *:--manifest-path=*) manifest=${word#*=} ;; esac
    previous=$word
  done
  # `pixi config list` omits some proxy settings, so search the files that pixi has read.
  info=$("$_imirror_program" info --json ${manifest:+--manifest-path "$manifest"}) || return
  printf '%s\n' "$info" | sed -n '/"config_locations"/,/]/s/^ *"\(\/.*\)",\{0,1\}$/\1/p' | while read -r file; do
    ! grep -Eq '^[^#]*(mirrors|proxy.config)' "$file" || exit
  done || return
  channels=$("$_imirror_program" workspace channel list --urls --manifest-path "$_imirror_directory/pixi.toml" |
    sed -n 's,^- https://\(.*\)/$,\1,p')
  [ -n "$channels" ] || return
  own_home=${PIXI_HOME:-$HOME/.pixi}
  settings=$(
    [ ! -e "$own_home/config.toml" ] || cat "$own_home/config.toml" || exit
    printf '\n[mirrors]\n'
    for channel in $channels; do
      printf '"https://%s" = ["http://%s/conda/%s", "https://%s"]\n' \
        "$channel" "$_imirror_address" "$channel" "$channel"
    done
  ) || return
  checksum=$(printf '%s\n' "$settings" "$own_home"/* | cksum) && home=$_imirror_directory/pixi/${checksum%% *} &&
    mkdir -p "$home" && printf '%s\n' "$settings" >"$home/.$$" && mv -f "$home/.$$" "$home/config.toml" || return
  for file in "$own_home"/*; do [ ! -e "$file" ] || [ -e "$home/${file##*/}" ] || ln -s "$file" "$home" || return; done
  printf '%s\n' "$home"
)

# Prints PATH without the directories of the wrappers. Reads _imirror_directory.
print_path_without_wrappers() (
  set -f
  IFS=: path=''
  for directory in $PATH; do
    case $directory in "$_imirror_directory"/*/wrapper) ;; *) path=$path:$directory ;; esac
  done
  printf '%s\n' "${path#:}"
)

# A build file can have recorded the path of this wrapper, and call it without `imirror client exec`.
[ -n "$_imirror_address" ] || exec "$_imirror_program" "$@"

# A tool that calls itself again, or a version manager that searches PATH for the real tool, gets the original settings.
case " ${_imirror_running-} " in
  *" $_imirror_tool "*)
    PATH=$(print_path_without_wrappers)
    [ -z "${_imirror_pixi_home-}" ] || export PIXI_HOME="$_imirror_pixi_home"
    exec "$_imirror_program" "$@"
    ;;
esac
export _imirror_running="${_imirror_running-} $_imirror_tool"

# Subcommands that show or change settings get the user's own, so `go env GOPROXY` never shows the local proxy.
case $_imirror_tool:$(print_subcommand "$@") in
  go: | go:env | go:version | go:help) ;;
  go:*)
    if _imirror_value=$(print_go_proxy 2>/dev/null </dev/null); then export GOPROXY="$_imirror_value"; fi
    ;;
  pixi:add | pixi:a | pixi:install | pixi:i | pixi:reinstall | pixi:remove | pixi:rm | pixi:update | pixi:upgrade | \
    pixi:run | pixi:r | pixi:exec | pixi:x | pixi:shell | pixi:s | pixi:shell-hook | pixi:lock)
    if _imirror_value=$(create_pixi_home "$@" 2>/dev/null </dev/null); then
      export _imirror_pixi_home="${PIXI_HOME:-$HOME/.pixi}"
      export PIXI_HOME="$_imirror_value"
    fi
    ;;
  conda:create | conda:install | conda:update | conda:upgrade | conda:remove | conda:env)
    # The plugin itself checks conda's settings.
    if [ -z "${CONDARC-}" ]; then
      export CONDARC="$_imirror_directory/conda/condarc.yml"
      export PYTHONPATH="$_imirror_directory/conda${PYTHONPATH:+:$PYTHONPATH}"
    fi
    ;;
  hf:* | huggingface-cli:*)
    if [ -n "${_imirror_hub_address-}" ] && [ -z "${HF_ENDPOINT-}" ]; then
      export HF_ENDPOINT="http://$_imirror_hub_address"
      # Requests to that URL carry the user's token in plain text, and must reach no proxy. Python prefers `no_proxy`.
      _imirror_value=${no_proxy-${NO_PROXY-}}
      [ "$_imirror_value" = '*' ] || export no_proxy="${_imirror_value:+$_imirror_value,}127.0.0.1"
    fi
    ;;
esac
exec "$_imirror_program" "$@"


# --- A user's zypper needs copies of the .repo files too, because it accepts root's metadata only if it sees the same
# URLs. They go into a directory that this user owns.

# shellcheck disable=SC3067 # Every supported shell has -O.
[ -w /run ] || case $XDG_RUNTIME_DIR$HOME in
  *[!A-Za-z0-9/._@+-]*) ;;
  *)
    [ ! -O "$HOME" ] || RUN=$HOME/.cache/imirror-client
    [ ! -O "$XDG_RUNTIME_DIR" ] || RUN=$XDG_RUNTIME_DIR/imirror-client
    ;;
esac


# Deletes the hook's file for one repository, and the symbolic links for the repository's URLs on all nodes. The
# downloaded files stay in the directory for the upstream URL.
# Uses no variables.
dnf_remove_result() ( # FILE
  # dnf's own files and directories match too if a repository's ID starts with `imirror`.
  case $1 in *.solv | *.solvx) exit 0 ;; esac
  [ -f "$1" ] || exit 0
  id=${1##*/}
  id=${id#imirror-}
  set +f
  for link in "${1%/*}/$id"-????????????????; do
    case $(readlink "$link") in "$id"-????????????????) rm -f "$link" ;; esac
  done
  rm -f "$1"
)


# --- The microdnf wrapper. It runs microdnf with temporary copies of the .repo files that point to a node.

case " $*" in
  *' --setopt=reposdir='* | *' --installroot'* | *' --config'* | *' --releasever'* | *gpgcheck=*) ;;
  *)
    # A release upgrade can replace microdnf with a link to dnf5, which has its own hook.
    [ ! -h /usr/bin/microdnf ] && copies=$("$HERE/dnf-copies" $$ </dev/null 2>/dev/null) &&
      exec_as_caller /usr/bin/microdnf --setopt=reposdir="$copies" "$@"
    ;;
esac
exec_as_caller /usr/bin/microdnf "$@"

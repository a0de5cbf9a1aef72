# The microdnf wrapper. It runs microdnf with temporary copies of the .repo files that point to a node.
case " $*" in
  *' --setopt=reposdir='* | *' --installroot'* | *' --config'* | *' --releasever'* | *gpgcheck=*) ;;
  *) copies=$("$HERE/dnf-copies" $$ 2>/dev/null) && exec /usr/bin/microdnf --setopt=reposdir="$copies" "$@" ;;
esac
exec /usr/bin/microdnf "$@"

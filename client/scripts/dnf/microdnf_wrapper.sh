
# --- The microdnf wrapper. It runs microdnf with temporary copies of the .repo files that point to a node.
# Unlike dnf, microdnf does not refresh at its next run after an old copy.

case " $*" in
  *' --setopt=reposdir='* | *' --installroot'* | *' --config'* | *' --releasever'* | *gpgcheck=*) ;;
  *)
    # A release upgrade can replace microdnf with a link to dnf5, which has its own hook.
    if [ ! -h /usr/bin/microdnf ] && copies=$("$HERE/dnf-copies" $$ </dev/null 2>/dev/null); then
      variable=''
      [ ! -f "$RUN/dnf.$$/variable" ] || read -r variable <"$RUN/dnf.$$/variable"
      exec_as_caller ${variable:+"$variable"} /usr/bin/microdnf --setopt=reposdir="$copies" "$@"
    fi
    ;;
esac
exec_as_caller /usr/bin/microdnf "$@"

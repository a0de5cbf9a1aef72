# Sets up an IntelligentMirror client in the installed system. Add this section to your Kickstart file, before any
# section that installs more packages, and replace the node's address and PIN with those in the setup command that
# `imirror site show` prints. Without --erroronfail, the installation continues if the setup fails.
%post --erroronfail --log=/var/log/imirror-setup.log
set -e
script=$(mktemp)
curl -fsSk --noproxy '*' --connect-timeout 5 --retry 3 --pinnedpubkey sha256//PIN -o "$script" \
  https://cache.example.org:3142/-/setup
sh "$script"
rm "$script"
%end

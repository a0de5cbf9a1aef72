# Sets up an IntelligentMirror client in the installed system. Add this section to your Kickstart file, before any
# section that installs more packages, and replace the node's address. Without --erroronfail, the installation continues
# if the setup fails.
%post --erroronfail --log=/var/log/imirror-setup.log
set -e
script=$(mktemp)
curl -fsS --noproxy '*' --connect-timeout 5 --retry 3 -o "$script" http://cache.example.org:3142/-/setup
sh "$script"
rm "$script"
%end

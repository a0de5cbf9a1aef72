# deploy/packages builds this spec. It prepares the file tree and passes in its path.
%global debug_package %{nil}
%global _build_id_links none
%global __os_install_post %{nil}
# Each hook runs only where its package manager, and therefore its interpreter, is installed.
%global __requires_exclude_from ^/usr/lib/imirror-client/scripts/

Name: imirror-client
Version: %{imirror_version}
Release: 1
Summary: Client for the imirror LAN cache
License: MIT OR Apache-2.0
URL: https://example.org/imirror
Requires: (curl or wget)
Requires: coreutils, findutils, grep, sed
# The setup cannot install this plugin itself while rpm is running.
Recommends: (libdnf5-plugin-actions if dnf5)

%description
This package makes the package managers and container tools of this machine
try an imirror node first, and fall back to upstream if no node responds. Name
the site in /etc/imirror-client.conf. Removing the package undoes the setup.

%install
cp -a %{imirror_tree}/. %{buildroot}

%posttrans
# A failed setup changes nothing, so it does not fail the installation.
/usr/sbin/imirror-setup --no-install </dev/null || :

%preun
# If a setting cannot be reverted, the package stays installed, because that setting still needs its files.
[ "$1" -ne 0 ] || /usr/sbin/imirror-setup --undo </dev/null

%files
%license /usr/share/licenses/imirror-client
%config(noreplace) /etc/imirror-client.conf
/usr/lib/imirror-client
/usr/sbin/imirror-setup

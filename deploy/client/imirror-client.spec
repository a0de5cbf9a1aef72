# deploy/packages builds this spec. That script prepares the file tree and passes the path as `imirror_tree`.
%global debug_package %{nil}
%global _build_id_links none
%global __os_install_post %{nil}
# Do not require the interpreters of the hooks. Each hook runs only where its package manager, and therefore its
# interpreter, is installed.
%global __requires_exclude_from ^/usr/lib/imirror-client/scripts/

Name: imirror-client
Version: %{imirror_version}
Release: 1
Summary: Client for the imirror LAN cache
License: MIT OR Apache-2.0
Group: System Environment/Daemons
%{?imirror_homepage:URL: %{imirror_homepage}}
Requires: (curl or wget)
Requires: coreutils, findutils, grep, sed
# imirror-setup cannot install this dnf5 plugin itself, because it runs inside the rpm transaction.
Recommends: (libdnf5-plugin-actions if dnf5)

%description
This package makes the package managers of this machine try an imirror node
first, and fall back to upstream if no node responds. Name the site in
/etc/imirror-client.conf. Removing the package undoes the setup.

%install
cp -a %{imirror_tree}/. %{buildroot}

%posttrans
# If imirror-setup fails, it leaves the machine unchanged, so the package installation still succeeds.
/usr/sbin/imirror-setup --no-install </dev/null || :

%preun
# If --undo cannot revert a setting, the removal fails, because that setting still refers to the package's files.
[ "$1" -ne 0 ] || /usr/sbin/imirror-setup --undo </dev/null

%files
%license /usr/share/licenses/imirror-client
%config(noreplace) /etc/imirror-client.conf
/usr/bin/imirror-exec
/usr/lib/imirror-client
/usr/libexec/imirror-client
/usr/sbin/imirror-setup
/usr/share/man/man8/imirror-setup.8.gz

%changelog
* %{imirror_date} %{packager} - %{version}-%{release}
- Version %{version}.

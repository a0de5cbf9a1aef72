# deploy/packages builds this spec. That script prepares the file tree and passes the path as `imirror_tree`.
%global debug_package %{nil}
%global _build_id_links none
%global __os_install_post %{nil}
# The binaries for other architectures are only served to clients, so do not generate dependencies from them.
%global __requires_exclude_from ^/usr/lib/imirror/
%global __provides_exclude_from ^/usr/lib/imirror/

Name: imirror
Version: %{imirror_version}
Release: 1
Summary: LAN cache for Linux packages
License: MIT OR Apache-2.0
Group: System Environment/Daemons
%{?imirror_homepage:URL: %{imirror_homepage}}
# Either tool can create the service user. Which one is available depends on the distribution.
Requires: (systemd or shadow-utils or shadow)
Recommends: ca-certificates
Recommends: (gnupg2 or sequoia-sqv)
# On a workstation, software centres run imirror's hook through this dnf5 plugin.
Recommends: (libdnf5-plugin-actions if dnf5)

%description
imirror is a caching proxy and mirror for apt, dnf, zypper, pacman and apk that
needs no configuration. Nodes discover each other and share their caches, so
each package is downloaded only once, whichever mirror a client uses. Cached
packages remain available while the internet connection is slow or down.

%install
cp -a %{imirror_tree}/. %{buildroot}

%post
if [ -x /usr/bin/systemd-sysusers ]; then
    systemd-sysusers imirror.conf
elif ! getent passwd imirror >/dev/null; then
    useradd --system --user-group --home-dir /var/lib/imirror --no-create-home --shell /sbin/nologin imirror
fi
if [ -x /usr/bin/systemd-tmpfiles ]; then
    systemd-tmpfiles --create imirror.conf
else
    install -d -m 0750 -o imirror -g imirror /var/lib/imirror /var/cache/imirror
fi
# If root has run a node manually, these directories contain files that the service cannot write.
chown -Rh imirror:imirror /var/lib/imirror /var/cache/imirror
if [ -d /run/systemd/system ]; then
    /usr/lib/systemd/systemd-sysctl 10-imirror.conf || :
    systemctl daemon-reload || :
    # A node from `imirror install` may be running.
    [ "$1" -ne 1 ] || systemctl try-restart imirror.service || :
fi
if [ "$1" -eq 1 ] && [ -x /usr/bin/systemctl ]; then
    # As is usual for RPM packages, the distribution's presets decide whether the service is enabled.
    systemctl --no-reload preset imirror.service || :
    echo "imirror is installed. Start it with: systemctl enable --now imirror"
    echo "Then run \`imirror site show\` for the commands that set up clients and add nodes."
fi

%preun
# On a workstation, undo the setup of the package managers.
[ "$1" -ne 0 ] || imirror install --apply-role --set role=server || :
if [ "$1" -eq 0 ] && [ -x /usr/bin/systemctl ]; then
    # Remove this node from its site (cluster), or the other nodes would keep listing it as stopped. The command fails
    # if the node is not running, which is ignored.
    imirror nodes remove --self >/dev/null 2>&1 || :
    systemctl --no-reload disable imirror.socket imirror.service || :
    [ ! -d /run/systemd/system ] || systemctl stop imirror.socket imirror.service || :
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    [ "$1" -eq 0 ] || systemctl try-restart imirror.service || :
fi

%files
%license /usr/share/licenses/imirror
%doc /usr/share/doc/imirror
%dir /etc/imirror
%dir /etc/imirror/conf.d
%config(noreplace) /etc/imirror/imirror.toml
/usr/bin/imirror
/usr/lib/firewalld/services/imirror.xml
/usr/lib/imirror
/usr/lib/sysctl.d/10-imirror.conf
/usr/lib/systemd/system/imirror-workstation.service
/usr/lib/systemd/system/imirror.service
/usr/lib/systemd/system/imirror.socket
/usr/lib/sysusers.d/imirror.conf
/usr/lib/tmpfiles.d/imirror.conf
/usr/share/bash-completion/completions/imirror
/usr/share/fish/vendor_completions.d/imirror.fish
%doc /usr/share/man/man1/*
/usr/share/zsh/site-functions/_imirror

%changelog
* %{imirror_date} %{packager} - %{version}-%{release}
- Version %{version}.

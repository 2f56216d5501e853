# Built by packaging/rpm.sh, which unpacks the Debian package into the source directory. The scriptlets correspond to
# the maintainer scripts in packaging/debian. They call systemctl directly, because Debian's rpm has no systemd macros.

# The files are already stripped and compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# Don't record the name of the build machine.
%global _buildhost localhost

Name: kvorum
Version: %{deb_version}
Release: %{deb_revision}
Summary: %{deb_summary}
Packager: %{deb_maintainer}
# Kvorum's own, and those of the libraries in the binary.
License: 0BSD AND Apache-2.0 AND BlueOak-1.0.0 AND BSD-2-Clause AND BSD-3-Clause AND CC0-1.0 AND ISC AND MIT AND Python-2.0 AND Unicode-3.0 AND Unlicense AND Zlib
Requires(pre): shadow-utils
Requires(post): coreutils
Recommends: tzdata

%description
%include %{_sourcedir}/description

%install
cp -a %{_sourcedir}/files/. %{buildroot}
cd %{buildroot}/usr/share
# Unlike dpkg, rpm keeps a changed configuration without asking.
install -D -m 644 -t ../../etc/kvorum kvorum/kvorum.toml
mv zsh/vendor-completions zsh/site-functions
rm doc/kvorum/changelog.Debian.gz doc/kvorum/copyright
install -D -m 644 -t licenses/kvorum %{_sourcedir}/LICENSE
mv doc/kvorum/THIRD-PARTY-LICENSES licenses/kvorum

%pre
getent group kvorum >/dev/null || groupadd --system kvorum
getent passwd kvorum >/dev/null ||
    useradd --system --gid kvorum --no-create-home --home-dir /var/lib/kvorum --shell /sbin/nologin kvorum

# In each scriptlet, $1 is the number of versions that are installed after this step.
%post
# Don't change the ownership of an existing directory.
[ -e /var/lib/kvorum ] || install -d -m 700 -o kvorum -g kvorum /var/lib/kvorum
[ -e /usr/bin/etcd ] || [ -L /usr/bin/etcd ] || ln -s kvorum /usr/bin/etcd
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    [ "$1" = 1 ] || systemctl try-restart kvorum.service || true
fi
if [ "$1" = 1 ]; then
    echo "Kvorum is installed but not started."
    echo "  Single node:         systemctl enable --now kvorum"
    echo "  Multi-node cluster:  kvorum setup --help"
fi

%preun
if [ "$1" = 0 ]; then
    [ ! -d /run/systemd/system ] || systemctl disable --now kvorum.service || true
    [ "$(readlink /usr/bin/etcd)" != kvorum ] || rm /usr/bin/etcd
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
# Never delete data: it may be the cluster's last copy.
if [ "$1" = 0 ] && [ -d /var/lib/kvorum ]; then
    rmdir /var/lib/kvorum 2>/dev/null ||
        echo "Keeping the data in /var/lib/kvorum. Delete it if you no longer need it." >&2
fi
if [ "$1" = 0 ] && [ -d /etc/kvorum ]; then
    echo "Keeping /etc/kvorum, which may hold the cluster secret and keys. Delete it if you no longer need it." >&2
fi

%files
%dir /etc/kvorum
%config(noreplace) /etc/kvorum/kvorum.toml
/usr/bin/kvorum
/usr/lib/systemd/system/kvorum.service
/usr/share/bash-completion/completions/kvorum
/usr/share/fish/vendor_completions.d/kvorum.fish
/usr/share/zsh/site-functions/_kvorum
/usr/share/kvorum
%doc /usr/share/doc/kvorum
%doc /usr/share/man/man1/*
%license /usr/share/licenses/kvorum

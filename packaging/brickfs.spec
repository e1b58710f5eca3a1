# The RPM packages for Fedora, RHEL and their relatives. They match the Debian packages in Cargo.toml.
# 'make rpm' defines brickfs_version, checkout (the source tree) and stage (the programs and the generated files).
# No package owns a brick or the state directory, so rpm never deletes them.
#
# Paths are spelled out, because the directory macros depend on the distribution that runs rpmbuild.

# So does the processing of the installed files, which is therefore turned off.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: brickfs
Version: %{brickfs_version}
Release: %{?brickfs_release}%{!?brickfs_release:1}%{?dist}
Summary: Distributed, replicated network file system
License: MIT OR Apache-2.0

%description
BrickFS is a distributed, replicated network file system.

%package server
Summary: Distributed, replicated network file system (server)
Recommends: brickfs-cli, brickfs-client, openssh-clients, xfsprogs

%description server
This package has brickd, the daemon that serves the bricks of a BrickFS node.

%package client
Summary: Distributed, replicated network file system (client)
Requires: util-linux
Recommends: brickfs-cli, fuse3

%description client
This package has brickfs, the FUSE client, and the helpers for mount(8),
umount(8) and /etc/fstab.

%package cli
Summary: Distributed, replicated network file system (management)
Requires: e2fsprogs
# Not every release of RHEL has erofs-utils. Only container images need it.
Recommends: erofs-utils, squashfs-tools

%description cli
This package has brickctl, which manages BrickFS clusters, volumes and client
bundles, as well as the manual and the files for Prometheus and Grafana.

%install
root="%{buildroot}"
share="$root/usr/share"

cd "%{stage}"
install -D -m 0755 -t "$root/usr/bin" brickd brickfs brickctl brickfs-gluster-copy
install -D -m 0644 -t "$root/usr/lib/systemd/system" *.service
install -D -m 0644 -t "$share/man/man8" share/man/man8/*
ln -s brickfs.8.gz "$share/man/man8/mount.brickfs.8.gz"
install -D -m 0644 -t "$share/bash-completion/completions" share/bash-completion/completions/*
install -D -m 0644 -t "$share/fish/vendor_completions.d" share/fish/vendor_completions.d/*
# Only Debian's zsh looks in vendor-completions.
install -D -m 0644 -t "$share/zsh/site-functions" share/zsh/vendor-completions/*
install -D -m 0644 -t "$share/brickfs/lxc" lxc/*.conf

cd "%{checkout}"
# mount(8) looks in /sbin, which leads here. Since Fedora 42, /usr/sbin is itself a link to /usr/bin, which rpm follows.
install -D -m 0755 -t "$root/usr/sbin" deploy/sbin/*
install -D -m 0644 -t "$root/etc/brickfs" deploy/etc/*.toml
install -D -m 0755 -t "$share/brickfs/lxc" deploy/lxc/*.sh
for directory in export grafana prometheus; do
    install -D -m 0644 -t "$share/brickfs/$directory" deploy/$directory/*
done
cp -R deploy/ansible "$share/brickfs/"
chmod -R u=rwX,go=rX "$share/brickfs/ansible"
for package in server client cli; do
    install -D -m 0644 -t "$share/licenses/brickfs-$package" LICENSE-* "%{stage}/THIRD-PARTY-NOTICES"
done
# The manual keeps the layout of the source tree, so that its links work.
install -D -m 0644 -t "$share/doc/brickfs" *.md
cp -R docs "$share/doc/brickfs/"
chmod -R u=rwX,go=rX "$share/doc/brickfs"
ln -s ../../brickfs "$share/doc/brickfs/deploy"

# The argument of a script is the number of versions of the package that remain installed afterwards.
%post server
# Never starts or restarts brickd. A new node is configured before its first start, and the nodes of a cluster are
# restarted one at a time, which an unattended upgrade would not do.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
if [ "$1" -gt 1 ]; then
    echo "brickd was not restarted. Run 'systemctl restart brickd' on one node at a time, while all volumes are healthy."
fi

%preun server
# Stops brickd when the package is removed, but not when it is upgraded.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl stop brickd || true
fi

%postun server
# Makes systemd forget the unit. Bricks and the state directory stay.
if [ "$1" = 0 ]; then
    link=/etc/systemd/system/multi-user.target.wants/brickd.service
    # A link that still resolves belongs to another installation.
    [ -e "$link" ] || rm -f "$link"
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload || true
    fi
fi

%files server
%license /usr/share/licenses/brickfs-server
%dir /etc/brickfs
%config(noreplace) /etc/brickfs/brickd.toml
/usr/bin/brickd
/usr/lib/systemd/system/brickd.service
/usr/share/man/man8/brickd.8.gz
/usr/share/bash-completion/completions/brickd
/usr/share/fish/vendor_completions.d/brickd.fish
/usr/share/zsh/site-functions/_brickd

%files client
%license /usr/share/licenses/brickfs-client
%dir /etc/brickfs
%config(noreplace) /etc/brickfs/client.toml
/usr/bin/brickfs
/usr/sbin/mount.brickfs
/usr/sbin/umount.fuse.brickfs
/usr/share/man/man8/brickfs.8.gz
/usr/share/man/man8/mount.brickfs.8.gz
/usr/share/bash-completion/completions/brickfs
/usr/share/fish/vendor_completions.d/brickfs.fish
/usr/share/zsh/site-functions/_brickfs

%files cli
%license /usr/share/licenses/brickfs-cli
%doc /usr/share/doc/brickfs
/usr/bin/brickctl
/usr/bin/brickfs-gluster-copy
/usr/lib/systemd/system/brickfs-mirror@.service
/usr/share/brickfs
/usr/share/man/man8/brickctl*.8.gz
/usr/share/bash-completion/completions/brickctl
/usr/share/fish/vendor_completions.d/brickctl.fish
/usr/share/zsh/site-functions/_brickctl
/usr/share/man/man8/brickfs-gluster-copy.8.gz
/usr/share/bash-completion/completions/brickfs-gluster-copy
/usr/share/fish/vendor_completions.d/brickfs-gluster-copy.fish
/usr/share/zsh/site-functions/_brickfs-gluster-copy

#!/bin/bash
# Builds the root file system of the machines in host.sh: Debian, plus what the manual's commands and the packages need.
# Usage: image.sh DEBIAN.TAR DIRECTORY. 'make system-tools' runs it.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" DEBIAN_FRONTEND=noninteractive LC_ALL=C
root="$(realpath -m "$2.new")"
rm -rf --one-file-system "$root" "$2"
mkdir -p "$root/packages/partial"
tar --numeric-owner -xf "$1" -C "$root"

# This machine's apt knows the mirror, so it downloads what the image lacks.
apt-get install -qq --download-only --no-install-recommends -o APT::Sandbox::User=root -o Dir::Cache="$root/packages" \
  -o Dir::Cache::archives="$root/packages" -o Dir::State::status="$root/var/lib/dpkg/status" \
  acl attr e2fsprogs erofs-utils glusterfs-server iproute2 make openssh-server rsync sqlite3 sudo xfsprogs

unshare --mount --net --pid --fork --root="$root" --mount-proc bash -euo pipefail <<'INSIDE'
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
apt-get install -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io /packages/*.deb \
  </dev/null >/packages/log 2>&1 || { tail /packages/log >&2; exit 1; }
rm -r /packages /usr/sbin/policy-rc.d /root/*.deb

# Every machine trusts every other. The default key exchange takes much more CPU time.
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts
printf 'KexAlgorithms curve25519-sha256\nUpdateHostKeys no\n' >/root/.ssh/config
echo 'UsePAM no' >/etc/ssh/sshd_config.d/test.conf

# No periodic jobs or logins, and no unit that configures the kernel, which belongs to the host.
rm -r /etc/systemd/system/*.wants
systemctl --quiet enable ssh.socket remote-fs.target
systemctl --quiet mask getty.target timers.target proc-sys-fs-binfmt_misc.automount dev-hugepages.mount \
  sys-kernel-{config,debug,tracing}.mount sys-fs-fuse-connections.mount modprobe@.service \
  systemd-{binfmt,logind,modules-load,pstore,random-seed,remount-fs,sysctl}.service
: >/etc/machine-id
: >/etc/fstab
: >/etc/resolv.conf
rm -f /var/lib/dbus/machine-id
INSIDE
mv "$root" "$2"
touch "$2"

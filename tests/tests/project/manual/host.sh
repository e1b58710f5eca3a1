#!/bin/bash
# Boots one of the manual's machines: systemd in a container whose root is an overlay on the image from image.sh.
# Usage, in the machine's own network namespace: host.sh SITE NAME IMAGE WORKING_DIRECTORY PROGRAMS
# Prints the process ID of its init. Kills the machine when standard input closes. Its files last until the next boot.
set -euo pipefail
site="$1" name="$2" image="$3" working_directory="$4" programs="$5"
own="$site/$name"

clean_up() {
  jobs -pr | xargs -r kill -KILL 2>/dev/null || true
  while grep -q 'populated 1' "$group/cgroup.events"; do sleep 0.05; done
  find "$group" -type d -delete
}

if [ $$ != 1 ]; then
  hierarchy="$(findmnt --first-only --noheadings --output TARGET --types cgroup2)" ||
    { echo "host.sh: systemd needs a mounted cgroup2 hierarchy" >&2; exit 1; }
  group="$(mktemp -d "$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/brickfs-test-XXXXXX")"
  chmod 755 "$group"
  trap clean_up EXIT
  (
    echo 0 >"$group/cgroup.procs"
    exec unshare --mount --uts --ipc --cgroup --pid --kill-child "$0" "$@" 2>"$own/boot.log"
  ) &
  exec >/dev/null
  read -r _ || true
  exit
fi

read -r outer_pid _ </proc/self/stat
mkdir -p "$own"/{upper,work,root}
mount -t overlay overlay -o "lowerdir=$image,upperdir=$own/upper,workdir=$own/work" "$own/root"
cd "$own/root"
mkdir -p site source programs disks
mount --bind "$site" site
mount --bind -o ro "$working_directory" source
mount --bind -o ro "$programs" programs
cp "$site/hosts" etc/hosts
echo "$name" >etc/hostname
# In a container, systemd ignores the lines of /etc/fstab whose source is below /dev or a UUID.
install -D "$(dirname "$0")/fstab-generator.sh" etc/systemd/system-generators/systemd-fstab-generator
cp -a "$(<"$own/DISK")" disks/first
cp -a "$(<"$own/NEW_DISK")" disks/new

# The kernel's settings are read-only, and only harmless devices exist.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev/

# This also drops the copies of other tests' mounts, which would keep those alive.
pivot_root . mnt
hash -r
umount --lazy --no-mtab /mnt
echo "$outer_pid"
dropped=-sys_time,-sys_module,-sys_rawio,-sys_boot,-syslog,-wake_alarm,-audit_control,-audit_read,-audit_write,-mac_admin
exec setpriv --bounding-set "$dropped" env -i container=brickfs-test /sbin/init >&2

#!/bin/bash
# Turns fresh mount and UTS namespaces into a machine on which the manual's commands can run unchanged.
# Usage: host.sh SITE NAME PROJECT PROGRAMS. Prints "ready"; when standard input closes, kills the machine's processes.
set -euo pipefail
site="$1" name="$2" project="$3" programs="$4"
own="$site/$name"

power_off() {
  for process in /proc/[0-9]*; do
    if [ "$process" != "/proc/$$" ] && [ "$process/ns/uts" -ef "/proc/$$/ns/uts" ]; then
      kill -KILL "${process#/proc/}" 2>/dev/null || true
    fi
  done
}

# The new namespace holds copies of other tests' mounts, which would keep those alive.
awk '/ - fuse\.brickfs / || $5 ~ /\/brickfs-tests\/|^\/run\/netns\// { print $5 }' /proc/self/mountinfo | tac |
  while read -r point; do umount --lazy --no-canonicalize "$point" 2>/dev/null || true; done

# The checkout may lie below a directory that is covered next.
mkdir -p "$own/source" "$own/programs"
mount --bind -o ro "$project" "$own/source"
mount --bind -o ro "$programs" "$own/programs"
for dir in /etc /usr /sbin; do
  [ -L "$dir" ] && continue
  mkdir -p "$own/upper$dir" "$own/work$dir"
  mount -t overlay overlay -o "lowerdir=$dir,upperdir=$own/upper$dir,workdir=$own/work$dir" "$dir"
done
for dir in /run /mnt /root /srv /var/lib /var/log /var/tmp; do
  mount -t tmpfs tmpfs "$dir"
done

echo "$name" >/proc/sys/kernel/hostname
rm -rf /etc/brickfs /etc/fstab /etc/hosts
cp "$site/hosts" /etc/hosts
touch /etc/fstab
echo $$ >"$own/pid"

trap power_off EXIT
echo ready
read -r _ || true

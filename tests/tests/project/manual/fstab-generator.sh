#!/bin/sh
# Takes the place of udev on the manual's machines, which have none: it resolves each UUID= in /etc/fstab to a disk in
# /disks, and hands the result to systemd's own generator.
set -eu
export PATH=/usr/sbin:/usr/bin SYSTEMD_FSTAB="$1/.fstab"
cp /etc/fstab "$SYSTEMD_FSTAB"
for disk in /disks/*; do
  if uuid="$(blkid --probe --output value --match-tag UUID "$disk")"; then
    sed -i "s|^UUID=$uuid |$disk |" "$SYSTEMD_FSTAB"
  fi
done
exec /lib/systemd/system-generators/systemd-fstab-generator "$@"

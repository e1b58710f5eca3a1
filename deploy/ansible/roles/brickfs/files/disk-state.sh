#!/bin/sh
# Prints "mounted", "unmounted" or "empty" for a disk, or prints why it cannot be used and exits with 3. Changes nothing.
# Usage: disk-state.sh DEVICE MOUNT_POINT
set -eu
device="$1" point="$(realpath -m "$2")"
refuse() { echo "$*"; exit 3; }

# The mount point identifies a disk that is set up, because the names in /dev can change at each boot.
if findmnt --mountpoint "$point" >/dev/null; then
  echo mounted
  exit
fi
if source="$(findmnt --fstab --noheadings --first-only --output SOURCE --mountpoint "$point")"; then
  [ "$source" = "UUID=$(blkid --probe --output value --match-tag UUID "$device")" ] ||
    refuse "the disk of $point in /etc/fstab is not mounted and is not $device; mount it, or see 'Replace a failed disk'" \
      "in operations.md."
  echo unmounted
  exit
fi
[ -b "$device" ] || refuse "$device is not a block device."
signatures="$(wipefs --no-act --noheadings --output TYPE "$device")"
[ -z "$signatures" ] || refuse "$device is not empty, so it is not formatted: it has a signature of $signatures."
# Some data has no signature, such as that of plain dm-crypt. Unlike with 'node init' by hand, nobody confirms the device here.
cmp --silent --bytes=1048576 "$device" /dev/zero ||
  refuse "$device is not empty, so it is not formatted: its first MiB has data or cannot be read."
[ ! -e "$point" ] || [ -z "$(ls -A "$point/" 2>&1)" ] || refuse "$point is not an empty directory."
echo empty

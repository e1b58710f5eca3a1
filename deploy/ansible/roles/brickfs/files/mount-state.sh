#!/bin/sh
# Prints "mounted" or "unmounted" for a volume, or prints why it cannot be mounted and exits with 3. Changes nothing.
# Usage: mount-state.sh VOLUME PATH
set -eu
volume="$1" path="$2"
refuse() { echo "$*"; exit 3; }

# Succeeds if the table has the volume at the path, and refuses any other entry. It does not touch the path, which would block
# while the servers are down.
is_in() {
  entry="$(findmnt "$1" --nocanonicalize --noheadings --raw --output FSTYPE,SOURCE --mountpoint "$path")" || return 1
  case "$(echo "$entry" | tail -n 1)" in
    "brickfs "*":/$volume" | "fuse.brickfs "*":/$volume") ;;
    *) refuse "$path is in use: $2 has $entry there." ;;
  esac
}

is_in --fstab /etc/fstab || true
if is_in --kernel "the mount table"; then
  echo mounted
  exit
fi
[ "$(realpath -m "$path")" = "$path" ] || refuse "$path has a symbolic link, which systemd does not allow in a mount point."
[ ! -e "$path" ] || [ -z "$(ls -A "$path/" 2>&1)" ] || refuse "$path is not an empty directory, and a mount would hide its files."
echo unmounted

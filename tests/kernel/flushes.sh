# A guest script for run.sh: syncs flush the disk that holds the data, also if ext4 has its journal on another disk.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script formats disks, so run it only through tests/kernel/run.sh}"
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND" >&2' ERR

playground=/run/playground

ctl() {
  brickctl --dir "$playground" "$@" >/dev/null
}

flushes() {
  awk '{ print $16 }' /sys/block/vda/stat
}

# overwrite CONVERSIONS
overwrite() {
  dd if=/dev/urandom of=/mnt/file bs=4k count=1 conv="$1" status=none
}

overwrite_and_sync_the_volume() {
  overwrite notrunc
  ctl volume sync data
}

# Requires that each of five runs of a command flushes the data disk. A periodic flush cannot coincide with them all.
must_flush() {
  local before
  echo "[$SECONDS s] $*"
  for _ in 1 2 3 4 5; do
    before="$(flushes)"
    "$@"
    test "$(flushes)" -gt "$before"
  done
}

mkdir /disk
mkfs.ext4 -q -b 4096 -O journal_dev /dev/vdb 32M
mkfs.ext4 -q -b 4096 -I 256 -J device=/dev/vdb /dev/vda 2G
mount -t ext4 -o noinit_itable /dev/vda /disk
ctl playground start --bricks 1 --base-port 10000 --no-mount
ctl volume create data --start node-1:/disk/brick
ctl volume set data checksums off
brickfs localhost:/data /mnt -o "poll=off,socket=$playground/node-1/brickd.sock"

overwrite fsync
must_flush overwrite notrunc,fdatasync
must_flush overwrite_and_sync_the_volume
must_flush overwrite notrunc,fsync

umount /mnt
ctl playground stop

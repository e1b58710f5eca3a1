# A guest script for run.sh: the kernel caches attributes under a lease, and shows no stale ones while readers compete
# for the CPU.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script formats a disk, so run it only through tests/kernel/run.sh}"
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND" >&2' ERR

playground=/disk/playground
count=40

mount_volume() {
  mkdir "/mnt/$1"
  brickfs localhost:/demo "/mnt/$1" -o "poll=off,socket=$playground/node-1/brickd.sock${2:-}" --log-file "/tmp/$1.log"
}

# Keeps testing the sticky bit of each directory in turn, by its descriptor and by its path, until its change has returned.
watch() {
  local number is_changed
  for ((number = 0; number < count; number++)); do
    exec 3<"/mnt/reader/$number"
    is_changed=""
    while [ -z "$is_changed" ]; do
      [ ! -e "/tmp/changed-$number" ] || is_changed=yes
      [ -k /proc/self/fd/3 ] || [ -z "$is_changed" ] || echo "descriptor of $number" >>/tmp/stale
      [ -k "/mnt/reader/$number" ] || [ -z "$is_changed" ] || echo "path of $number" >>/tmp/stale
    done
  done
}

mkdir /disk
mkfs.xfs -q /dev/vda
mount -t xfs /dev/vda /disk
brickctl --dir "$playground" playground start --bricks 1 --base-port 10000 --no-mount >/dev/null
mount_volume writer
mount_volume reader
mount_volume counted ,log-level=fuser=debug

mkdir -p /mnt/writer/a/b
: >/mnt/writer/a/b/f
for ((number = 0; number < 200; number++)); do
  [ -f /mnt/counted/a/b/f ]
done
upcalls="$(grep -c 'FUSE(' /tmp/counted.log)"
echo "200 calls of stat have taken $upcalls upcalls"
[ "$upcalls" -ge 600 ]
[ "$upcalls" -lt 700 ]

for ((number = 0; number < count; number++)); do
  mkdir "/mnt/writer/$number"
done
readers=()
for niceness in 0 0 10 10; do
  watch &
  readers+=($!)
  renice -n "$niceness" -p $!
done
for ((number = 0; number < count; number++)); do
  sleep 0.05
  chmod +t "/mnt/writer/$number"
  : >"/tmp/changed-$number"
done
for reader in "${readers[@]}"; do
  wait "$reader"
done
if [ -e /tmp/stale ]; then
  cat /tmp/stale
  exit 1
fi

umount /mnt/{writer,reader,counted}
brickctl --dir "$playground" playground stop >/dev/null

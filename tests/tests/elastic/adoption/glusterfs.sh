#!/bin/bash
# glusterfs.sh DIR COMMANDS: runs shell commands beside a real glusterd, which keeps its state in DIR/lib/glusterd.
# Run it in new mount, network, PID and UTS namespaces, so that every process and mount ends with it.
set -eu
dir="$1"
here="$(dirname "$0")"
mount -t overlay -o "lowerdir=$here/../../../../target/tools/glusterfs/usr:/usr" overlay /usr
mkdir -p "$dir/lib" "$dir/log/glusterfs" "$dir/old"
mount --bind "$dir/lib" /var/lib
mount --bind "$dir/log" /var/log
mount -t tmpfs tmpfs /run

# GlusterFS refuses bricks on loopback addresses, so the namespace gets one that is reserved for documentation.
host=192.0.2.1
ip link set lo up
ip address add "$host/32" dev lo
hostname localhost
glusterd -N -f "$here/../../../../target/tools/glusterfs/etc/glusterfs/glusterd.vol" &

g() { gluster --mode=script "$@" >/dev/null; }

wait_for() {
  for _ in $(seq 300); do
    if "$@" 2>/dev/null; then return; fi
    sleep 0.2
  done
  "$@"
}

is_online() { [ "$(gluster volume status "$1" detail | grep -c '^Online *: Y')" = "$(gluster volume info "$1" | grep -c '^Brick[0-9]')" ]; }

start() {
  g volume start "$@"
  wait_for is_online "$1"
}

# on_mount VOLUME COMMAND...: runs a command with a new mount of the volume as its last argument.
on_mount() {
  glusterfs --acl --capability --volfile-server="$host" --volfile-id="$1" "$dir/old"
  wait_for ls "$dir/old" >/dev/null
  "${@:2}" "$dir/old"
  umount "$dir/old"
}

wait_for g pool list
eval "$2"

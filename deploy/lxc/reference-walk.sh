#!/bin/sh
# Runs a two-server BrickFS cluster and a client in three LXC containers, and reads a file after killing a server.
#
#   bridge 172.16.1.1 --+-- server1 172.16.1.30
#                       +-- server2 172.16.1.40
#                       +-- client  172.16.1.50
#
# The bridge is in a network namespace of its own, so the host's network is not touched. Everything is removed at the end.
# Usage, as root: reference-walk.sh [DIRECTORY-WITH-BRICKD-BRICKFS-AND-BRICKCTL]
# The default is this source tree's target/debug, or else the installed programs. Needs lxc, busybox-static and iproute2.
set -eu

fail() { echo "reference-walk.sh: $*" >&2; exit 1; }
step() { printf '\n== %s\n' "$*"; }

if [ "${1:-}" != --in-namespace ]; then
    [ "$(id -u)" = 0 ] || fail "run this as root"
    for tool in lxc-start busybox ip unshare ldd; do
        command -v "$tool" >/dev/null || fail "$tool is missing; install lxc, busybox-static and iproute2"
    done
    programs=${1:-$(dirname "$0")/../../target/debug}
    if [ $# = 0 ] && [ ! -x "$programs/brickd" ]; then programs=$(dirname "$(command -v brickd || echo .)"); fi
    for program in brickd brickfs brickctl; do
        [ -x "$programs/$program" ] || fail "$program is not in $programs; run 'make build', or name its directory"
    done
    exec unshare --net --mount sh "$0" --in-namespace "$programs"
fi
programs=$2
# LXC looks for the bridge in /sys, which must therefore belong to the new network namespace. It also needs the cgroups.
(cd /sys/fs/cgroup && mount -t sysfs sysfs /sys && mount --no-canonicalize --rbind . /sys/fs/cgroup)
# This namespace's copies of the host's mounts would keep them alive after an unmount.
umount --all --lazy --no-canonicalize --types fuse.brickfs 2>/dev/null || true
work=$(mktemp -d "${TMPDIR:-/var/tmp}/brickfs-walk.XXXXXX")

clean_up() {
    trap '' INT TERM HUP
    for name in client server1 server2; do lxc-stop -P "$work" -n "$name" --kill 2>/dev/null || true; done
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

# inside CONTAINER COMMAND...
inside() {
    container=$1
    shift
    lxc-attach -P "$work" -n "$container" --clear-env -v PATH=/bin:/sbin -- "$@" </dev/null
}

# Like inside, but prints the command first.
show() {
    (name=$1 && shift && echo "$name# $*")
    inside "$@"
}

# wait_for DESCRIPTION COMMAND...
wait_for() {
    what=$1
    shift
    deadline=$(($(date +%s) + 60))
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "timed out waiting for $what"
        sleep 0.2
    done
}

# BusyBox, the BrickFS programs and their libraries.
make_template() {
    root=$work/template
    mkdir -p "$root" && (cd "$root" && mkdir bin sbin dev etc proc sys tmp run mnt data)
    cp "$(command -v busybox)" "$programs/brickd" "$programs/brickfs" "$programs/brickctl" "$root/bin/"
    for library in $(ldd "$root"/bin/* 2>/dev/null | grep -o '[[:space:]]/[^ ]*' | sort -u); do
        cp --parents --dereference "$library" "$root"
    done
    chroot "$root" /bin/busybox --install -s /bin
    ln -s /bin/busybox "$root/sbin/init"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"
}

# start_container NAME LAST-OCTET INITTAB-LINE
start_container() {
    mkdir "$work/$1"
    cp -al "$work/template" "$work/$1/rootfs"
    echo "$3" >"$work/$1/rootfs/etc/inittab"
    cat >"$work/$1/config" <<EOF
lxc.include = /usr/share/lxc/config/common.conf
lxc.uts.name = $1
lxc.rootfs.path = dir:$work/$1/rootfs
lxc.net.0.type = veth
lxc.net.0.flags = up
lxc.net.0.link = br0
lxc.net.0.veth.pair = veth$2
lxc.net.0.ipv4.address = 172.16.1.$2/24
lxc.net.0.ipv4.gateway = 172.16.1.1
lxc.mount.entry = /dev/fuse dev/fuse none bind,create=file 0 0
# The default AppArmor profile forbids FUSE mounts.
lxc.apparmor.profile = unconfined
EOF
    lxc-start -P "$work" -n "$1" --logfile "$work/$1/log" || { cat "$work/$1/log" >&2; fail "cannot start $1"; }
}

step "Create the bridge and three containers"
ip link set lo up
ip link add br0 type bridge
ip address add 172.16.1.1/24 dev br0
ip link set br0 up
make_template
start_container server1 30 '::once:/bin/brickd --advertise 172.16.1.30:24180'
start_container server2 40 '::once:/bin/brickd --advertise 172.16.1.40:24180'
start_container client 50 '::once:/bin/true'
lxc-ls -P "$work" --fancy --fancy-format NAME,STATE,IPV4
for name in server1 server2; do wait_for "brickd on $name" inside "$name" brickctl cluster status --check; done

step "Join the servers"
token=$(inside server1 brickctl peer token 2>/dev/null)
inside server2 brickctl peer join 172.16.1.30 --token "$token"
wait_for "the cluster" inside server2 brickctl cluster status --check

step "Create a replica 2 volume on server1"
show server1 brickctl volume create shared --replica 2 --force server1:/data/brick server2:/data/brick
show server1 brickctl volume start shared
wait_for "the volume" inside server2 brickctl volume status shared --check

step "Show it on server2"
show server2 brickctl volume info shared

step "Mount it on the client and write a file"
show server1 brickctl client add client --volume shared --out /tmp/client.bundle
mv "$work/server1/rootfs/tmp/client.bundle" "$work/client/rootfs/tmp/"
show client brickctl client install /tmp/client.bundle
show client brickfs 172.16.1.30,172.16.1.40:/shared /mnt
text="written by the client at $(date +%T)"
show client sh -c "echo '$text' | dd of=/mnt/hello conv=fsync status=none"

step "Show the file on both bricks"
for name in server1 server2; do
    show "$name" cat /data/brick/hello
    [ "$(inside "$name" cat /data/brick/hello)" = "$text" ] || fail "the brick on $name has other contents"
done

step "Kill server2"
lxc-stop -P "$work" -n server2 --kill
lxc-ls -P "$work" --fancy --fancy-format NAME,STATE,IPV4

step "Read the file on the client, bypassing its cache"
contents=$(inside client dd if=/mnt/hello iflag=direct status=none)
echo "$contents"
[ "$contents" = "$text" ] || fail "the client read other contents"

step "Write another file; this waits a few seconds, until the cluster has given up on server2"
show client sh -c "echo 'written without server2' | dd of=/mnt/later conv=fsync status=none"
show server1 cat /data/brick/later

step "Done: the volume survived the loss of a server"

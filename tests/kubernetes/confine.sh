# Part of run.sh. Makes /, /sys and /proc/sys read-only in the new namespaces, and checks the confinement.

[ $$ = 1 ] && [ -n "$OUTSIDE" ] && ! namespaces | grep -qFx "$OUTSIDE" || cannot_test "not in namespaces of its own"

# This namespace's copies would keep the mounts of other tests busy.
for point in $(awk '$3 ~ /^(fuse\.|nsfs)/ || $1 ~ /^.dev.loop/ { print $2 }' /proc/self/mounts | tac); do
  umount -lcni "$point" 2>/dev/null
done
must mount --bind "$WORK" "$WORK"
must cd "$WORK"
for directory in /run /var/lib /var/log /dev/shm; do must mount -t tmpfs -o mode=755 tmpfs $directory; done
must mkdir "$HOME" /run/{tmp,cni,bricks}
export TMPDIR=/run/tmp

must umount -l /sys
must mount -t sysfs sysfs /sys
must mount -t tmpfs tmpfs /sys/fs/cgroup
while IFS=: read -r _ name _; do
  root=${name#name=}
  root=/sys/fs/cgroup/${root:-unified}
  must mkdir "$root"
  case $name in
    '') must mount -t cgroup2 cgroup2 "$root" ;;
    name=*) must mount -t cgroup -o "none,$name" cgroup "$root" ;;
    *) must mount -t cgroup -o "$name" cgroup "$root" ;;
  esac
  # Only the machine's root cgroup has release_agent (version 1) or lacks cgroup.type (version 2).
  [ ! -e "$root/release_agent" ] && [ -n "$name" -o -e "$root/cgroup.type" ] && [ -z "$(find "$root" -mindepth 1 -type d)" ] ||
    cannot_test "$root is not a new cgroup"
done </proc/self/cgroup

# cover FILE TEXT: hides a file behind a private, read-only one.
cover() {
  local file
  file=$(mktemp) && echo "$2" >"$file" && chmod 644 "$file"
  must mount --bind -o ro "$file" "$1"
}
must mount --bind /proc/sys /proc/sys
# A kubelet would write these six. It finds the values that it wants, and protectKernelDefaults makes it only read them.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  cover "/proc/sys/${setting%=*}" "${setting#*=}"
done
cover /etc/hosts "127.0.0.1 localhost k1"
cover /etc/resolv.conf "nameserver 127.0.0.1"
must mount --bind /dev/null /dev/kmsg
for directory in / /sys /proc/sys; do
  must mount -o remount,bind,ro $directory
  findmnt -no VFS-OPTIONS $directory | tail -1 | grep -q '^ro' || cannot_test "$directory is writable"
done
must mount --make-rshared /

must hostname k1
must ip link set lo up
must ip addr add 192.0.2.1/32 dev lo # Kubernetes refuses a loopback address for a node
[ -z "$(ip route)" ] && [ "$(ip -o link show up | wc -l)" = 1 ] || cannot_test "there is a way out of this network"
[ ! -w /proc/sys/vm/swappiness ] || cannot_test "sysctls are writable"

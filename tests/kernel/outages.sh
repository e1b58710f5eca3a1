# A guest script for run.sh: failed lookups detach no mounts, and a serving process that is killed in an outage is replaced.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script leaves servers and mounts behind, so run it only through tests/kernel/run.sh}"
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND"; tail -v -n 20 /tmp/*.log' ERR

step() {
  echo "[$SECONDS s] $*"
}

# ctl NODE ARGUMENT...
ctl() {
  brickctl --socket "/run/n$1.sock" "${@:2}"
}

# Repeats a command for up to 30 s, until it succeeds.
eventually() {
  local deadline=$((SECONDS + 30))
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.5
  done
}

# 'set -e' ignores a bare '! COMMAND'.
must_fail() {
  ! "$@"
}

as_user() {
  setpriv --reuid 1000 --regid 1000 --clear-groups "$@"
}

waits_in_invalidation() {
  grep -qE '\(brickfs-(inval|relay)\) D' "/proc/$1"/task/*/stat
}

step "start two nodes"
servers=()
for node in 1 2; do
  brickd --state "/run/n$node" --socket "/run/n$node.sock" --node-name "n$node" --listen "127.0.0.1:1000$node" \
    --metrics none 2>"/tmp/n$node.log" &
  servers+=("$!")
  eventually ctl "$node" peer list
done
ctl 1 peer token | ctl 2 peer join --token - >/dev/null
ctl 1 volume create single --force --start n1:/run/single >/dev/null
ctl 1 volume create spread --force --start n1:/run/spread1 n2:/run/spread2 >/dev/null
mkdir /mnt/{single,spread,squashed}
brickfs --foreground localhost:/single /mnt/single -o poll=off,socket=/run/n1.sock 2>/tmp/single.log &
supervisor=$!
eventually grep ' /mnt/single ' /proc/mounts

step "deny root the way to a user's mount and working directory"
mkdir -p /mnt/single/user/{work,inner,bin}
chown -R 1000:1000 /mnt/single/user
ctl 1 client add squashed --volume single --squash-root --out /tmp/bundle >/dev/null
brickfs 127.0.0.1:10001:/single /mnt/squashed -o poll=off,bundle=/tmp/bundle --log-file /tmp/squashed.log
mount -t tmpfs denied /mnt/squashed/user/inner
cd /mnt/squashed/user/work
as_user chmod 700 ..
as_user ls ../bin
stat /mnt/squashed/user/bin 2>/tmp/denied || grep -q 'Permission denied' /tmp/denied
must_fail stat /mnt/squashed/user/inner
must_fail stat /mnt/squashed/user/work
grep -q '^denied ' /proc/mounts
as_user busybox pwd -P
cd /

step "look up mount points while one of two sets is down"
brickfs localhost:/spread /mnt/spread -o poll=off,socket=/run/n1.sock,timeout=3 --log-file /tmp/spread.log
points=(/mnt/spread/{1..20})
for point in "${points[@]}"; do
  mkdir "$point"
  mount -t tmpfs unreachable "$point"
done
kill -KILL "${servers[1]}"
eventually must_fail stat "${points[@]}"
test "$(grep -c '^unreachable ' /proc/mounts)" = 20
grep -q 'cannot look up' /tmp/spread.log
# xfs_io looks up every mount point when it starts, and would wait for each of these.
busybox umount -l /mnt/spread

step "kill a serving process that waits for its own read of a locked file"
dd if=/dev/zero of=/mnt/single/file bs=1M count=2 conv=fsync status=none
exec {locked}</mnt/single/file
flock "$locked"
mkfifo /tmp/commands
xfs_io -r /mnt/single/file </tmp/commands >/dev/null 2>&1 &
# Only xfs_io keeps the lock. Every later command would otherwise close a file of the stalled mount.
exec {locked}<&-
exec {commands}>/tmp/commands
printf '%s\n' 'fadvise -d 0 2m' 'open -f /run/ready' 'file 0' >&"$commands"
eventually test -e /run/ready
worker="$(tr -d ' ' <"/proc/$supervisor/task/$supervisor/children")"
kill -STOP "${servers[0]}"
echo 'pread 1m 4k' >&"$commands"
eventually waits_in_invalidation "$worker"
kill -KILL "$worker"
kill -CONT "${servers[0]}"
eventually grep restarted /tmp/single.log
test "$(wc -c </mnt/single/file)" = 2097152

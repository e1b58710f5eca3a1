# A guest script for run.sh: a replicated volume on XFS, a local and a remote mount, a restart, an upgrade and a snapshot.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script formats a disk, so run it only through tests/kernel/run.sh}"

playground=/disk/playground
server=127.0.0.1:10000

report_failure() {
  echo "FAILED at line $1: $2"
  find /tmp "$playground" -maxdepth 2 -name '*.log' -exec tail -v -n 20 {} +
}
trap 'report_failure "$LINENO" "$BASH_COMMAND" >&2' ERR

step() {
  echo "[$SECONDS s] $*"
}

ctl() {
  brickctl --dir "$playground" "$@" >/dev/null
}

# Repeats a command for up to 30 s, until it succeeds.
eventually() {
  local deadline=$((SECONDS + 30))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.5
  done
}

# 'set -e' ignores a bare '! COMMAND'.
must_fail() {
  ! "$@"
}

append_five_lines() {
  for number in 1 2 3 4 5; do
    echo "$number" >>"$1"
  done
}

step "start a playground"
mkdir /disk /mnt/{local,remote,snapshot}
mkfs.xfs -q /dev/vda
mount -t xfs /dev/vda /disk
ctl playground start --nodes 2 --bricks 4 --replica 2 --base-port "${server#*:}" --no-mount

step "mount through the Unix socket and over TLS"
ctl client add remote --volume demo --out /tmp/bundle
brickfs localhost:/demo /mnt/local -o "poll=off,socket=$playground/node-1/brickd.sock" --log-file /tmp/local.log
brickfs --foreground "$server:/demo" /mnt/remote -o poll=off,bundle=/tmp/bundle 2>/tmp/remote.log &
supervisor=$!
eventually grep -q ' /mnt/remote ' /proc/mounts

step "write, fsync, and read on the other mount"
seq 30000 >/tmp/data
dd if=/tmp/data of=/mnt/local/data bs=64k conv=fsync status=none
cmp /tmp/data /mnt/remote/data
mapfile -t replicas < <(find "$playground" -type f -name data)
test "${#replicas[@]}" = 2
cmp /tmp/data "${replicas[0]}"
cmp /tmp/data "${replicas[1]}"

step "link, rename and remove"
mkdir -p /mnt/local/old/sub
echo 1 >/mnt/local/old/sub/file
ln /mnt/remote/old/sub/file /mnt/remote/link
ln -s link /mnt/remote/symlink
mv /mnt/remote/old /mnt/remote/new
test ! -e /mnt/local/old
cmp /mnt/local/symlink /mnt/local/new/sub/file
rm -r /mnt/local/new
test ! -e /mnt/remote/new

step "see each rewrite at once"
for value in 10 11 12 13 14 1500 16; do
  echo "$value" >/mnt/local/value
  test "$(cat /mnt/remote/value)" = "$value"
done

step "append from both mounts"
append_five_lines /mnt/local/lines &
appender=$!
append_five_lines /mnt/remote/lines
wait "$appender"
test "$(wc -l </mnt/local/lines)" = 10

step "lock out the other mount"
exec {locked}</mnt/local/value
flock "$locked"
must_fail flock --nonblock /mnt/remote/value true
flock --unlock "$locked"
flock --wait 5 /mnt/remote/value true
exec {locked}<&-

step "use mmap, holes and O_TMPFILE"
xfs_io -f -c 'falloc 0 16k' -c 'mmap -w 0 16k' -c 'mwrite -S 65 0 16k' -c 'msync -s 0 16k' -c 'fpunch 0 4k' /mnt/local/mapped
test "$(tr -cd A </mnt/remote/mapped | wc -c)" = 12288
xfs_io -T -c 'pwrite -q 0 1k' -c 'flink /mnt/local/named' /mnt/local
test -s /mnt/remote/named

step "kill the process that serves a mount"
kill -KILL "$(tr -d ' ' <"/proc/$supervisor/task/$supervisor/children")"
eventually grep -q 'starting another' /tmp/remote.log
cmp /tmp/data /mnt/remote/data
echo restarted >/mnt/remote/later
grep -q restarted /mnt/local/later

step "upgrade a mount under an append, a follower and a blocked lock"
exec {locked}</mnt/local/value {appended}>>/mnt/remote/numbers
flock "$locked"
flock /mnt/remote/value true {locked}<&- &
waiter=$!
flock --wait 3 -E 7 /mnt/remote/value true {locked}<&- &
impatient=$!
tail -f /mnt/remote/numbers >/dev/null {locked}<&- &
follower=$!
for number in $(seq 200); do echo "$number" >&"$appended"; done {locked}<&- &
appender=$!
for _ in 1 2 3; do
  brickfs --upgrade /mnt/remote
done
wait "$appender"
wait "$impatient" || test $? = 7
kill -0 "$waiter"
kill "$follower"
exec {locked}<&- {appended}>&-
wait "$waiter"
seq 200 | cmp - /mnt/local/numbers

step "read a snapshot after an overwrite"
ctl snapshot create demo first
echo overwritten >/mnt/local/data
brickfs "$server:/demo@first" /mnt/snapshot -o poll=off,bundle=/tmp/bundle
cmp /tmp/data /mnt/snapshot/data

step "unmount and stop"
umount /mnt/{local,remote,snapshot}
ctl playground stop

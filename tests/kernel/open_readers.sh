# A guest script for run.sh: a file that stays open for reading shows the changes of another mount, and only written bytes.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script leaves servers and mounts behind, so run it only through tests/kernel/run.sh}"
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND"; tail -v -n 20 /tmp/*.log' ERR

ctl() {
  brickctl --socket "/run/n$1.sock" "${@:2}"
}

# within SECONDS COMMAND...: repeats a command until it succeeds.
within() {
  local deadline=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.2
  done
}

# Gives xfs_io some commands, and prints the bytes that it dumps.
ask() {
  local line
  printf '%s\n' "$@" 'help quit' >&"${reader[1]}"
  while read -r -t 60 line <&"${reader[0]}"; do
    [[ $line != quit* ]] || return 0
    [[ $line != ????????:* ]] || echo "${line:10:48}"
  done
  return 1
}

# shows HEX COMMAND: the command dumps bytes, and all have this value.
shows() {
  ask "$2" >/tmp/dump
  test "$(tr ' ' '\n' </tmp/dump | grep -x '[0-9a-f][0-9a-f]' | sort -u)" = "$1"
}

rewrite() {
  xfs_io -fc "pwrite -q -S 0x$1 0 64k" /mnt/writer/file
}

rewrite_and_check() {
  rewrite "$1"
  within 3 shows "$1" 'mread -v 8k 16'
  rewrite "$2"
  within 3 shows "$2" 'pread -qv 16k 16'
}

servers=()
for node in 1 2 3; do
  brickd --state "/run/n$node" --socket "/run/n$node.sock" --node-name "n$node" --listen "127.0.0.1:1000$node" \
    --metrics none 2>"/tmp/n$node.log" &
  servers+=("$!")
  within 30 ctl "$node" peer list
  [ "$node" = 1 ] || ctl 1 peer token | ctl "$node" peer join --token - >/dev/null
done
ctl 1 volume create vol --force --start --replica 3 n1:/run/brick1 n2:/run/brick2 n3:/run/brick3 >/dev/null
within 60 ctl 1 volume status vol --check
for name in writer reader; do
  mkdir "/mnt/$name"
  brickfs localhost:/vol "/mnt/$name" -o poll=off,socket=/run/n3.sock --log-file "/tmp/$name.log"
done

echo "[$SECONDS s] rewrite a file that is open and mapped"
rewrite 11
coproc reader { stdbuf -oL xfs_io -r /mnt/reader/file 2>/tmp/xfs_io.log; }
ask 'mmap -r 0 64k'
shows 11 'mread -v 8k 16'
shows 11 'pread -qv 16k 16'
rewrite_and_check 12 13

echo "[$SECONDS s] read beside a continuous writer"
while [ ! -e /tmp/stop ]; do
  for size in 300k 100 9k 9k 600k 5k; do
    xfs_io -tc "pwrite -q -b 1m -S 0x21 0 $size" /mnt/writer/file
  done
done &
writer=$!
for _ in {1..100}; do
  ask 'pread -qv 0 256' 'pread -qv 8k 2k' 'pread -qv 200k 16' 'pread -qv 290k 16' >>/tmp/seen
done
touch /tmp/stop
wait "$writer"
grep -q ' 21' /tmp/seen
test -z "$(sed -n '/ 00/p' /tmp/seen)"

echo "[$SECONDS s] rewrite it after a failover"
rewrite 31
ask stat
shows 31 'mread -v 8k 16'
shows 31 'pread -qv 16k 16'
ctl 3 volume status vol -o json | grep -q '"primary": *"n1:'
kill -KILL "${servers[0]}"
rewrite_and_check 32 33

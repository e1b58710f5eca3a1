#!/bin/bash
# bench.sh: one BrickFS node beside a real GlusterFS, and the functions with which scenarios.sh checks brickfs-gluster-copy.
# elastic/adoption/glusterfs.sh sources it, and provides $dir, $here, $host, g, start and wait_for.
set -o pipefail
export LC_ALL=C
cd "$dir"
mkdir disk new app
truncate -s 4G disk.img
mkfs.xfs -q disk.img
# XFS must not allocate beyond the end of files, because those blocks would hide a punched hole.
mount -o loop,allocsize=4k disk.img disk
brickd --state "$dir/n1" --socket "$dir/n1.sock" --node-name n1 --listen 127.0.0.1:32101 --metrics 127.0.0.1:32201 \
  --poll off >n1.log 2>&1 &

ctl() { brickctl -y --socket "$dir/n1.sock" "$@" >/dev/null; }
mount_new() { brickfs localhost:/data new -o "socket=$dir/n1.sock,poll=off"; }

fail() {
  echo "line ${BASH_LINENO[-3]}: $*" >&2
  tail -n 20 out err >&2
  exit 1
}

# mount_gluster VOLUME POINT OPTION...: replaces the mount on POINT, if there is one.
mount_gluster() {
  ! mountpoint -q "$2" || umount "$2"
  glusterfs --acl --capability -s "$host" --volfile-id "$1" "${@:3}" "$dir/$2"
  wait_for ls "$2" >/dev/null
}

# create VOLUME OPTION...: a started volume of two bricks.
create() {
  g volume create "$1" "$host:$dir/disk/$1"{0,1} force
  [ $# = 1 ] || g volume set "$@"
  start "$1"
}

# The volume 'old', mounted on 'old' for the copy and on 'app' for the applications.
create_old() {
  create old "$@"
  mount_gluster old old
  mount_gluster old app
}

create_sharded() { create_old features.shard on features.shard-block-size 4MB; }

# ends CODE COMMAND...: runs a command with its output in the files 'out' and 'err'.
ends() {
  local code=0
  "${@:2}" >out 2>err || code=$?
  [[ $code =~ ^($1)$ ]] || fail "'${*:2}' ended with $code instead of $1"
}

tool() { ends "$1" brickfs-gluster-copy "${@:2}"; }
says() { grep -qE -- "$1" out err || fail "the output lacks '$1'"; }

is_equal() {
  tool 0 compare "$@"
  [ "$(cat out)" = equal ] || fail "the output is not 'equal'"
}

census() { "$here/census.sh" "$1" | grep -av '^\. has \|trusted.brickfs-gluster-copy'; }

# Compares the volumes through a new mount, and without the program under test.
must_match() {
  mount_gluster old old
  diff -a <(census old) <(census new) >out || fail "the volumes differ"
}

# refuses REASON ARGUMENT...: the program must say one line, and leave its target as it is.
refuses() {
  local before
  before=$(census "${*: -1}")
  tool 1 "${@:2}"
  says "$1"
  [ "$(cat out err | wc -l)" = 1 ] || fail "the refusal is not one line"
  [ "$(census "${*: -1}")" = "$before" ] || fail "a refused copy has changed its target"
}

# put FILE MIB TEXT: overwrites a few bytes.
put() { printf %s "$3" | dd of="$1" bs=1M seek="$2" conv=notrunc,fsync status=none; }

# Waits until the changes so far are old enough for the program to trust their times.
settle() {
  local then=$((EPOCHSECONDS + 4))
  has_come() { [ "$EPOCHSECONDS" -ge "$then" ]; }
  wait_for has_come
}

wait_for ctl peer list
ctl volume create data --start "n1:$dir/disk/data"
mount_new
touch out err

# A guest script for run.sh: bricks on ZFS. It covers unsafe properties, df, full datasets, a rollback and a power cut.
# shellcheck shell=bash
set -Eeuo pipefail
: "${BRICKFS_GUEST:?this script formats disks, so run it only through tests/kernel/run.sh}"
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND" >&2; tail -v -n 25 /tmp/*.log /tmp/out >&2' ERR

step() {
  echo "[$SECONDS s] $*"
}

ctl() {
  brickctl --socket /run/n1.sock -y "$@"
}

# Repeats a command for up to 60 s, until it succeeds.
eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" >/tmp/out 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.5
  done
}

# fails_with TEXT COMMAND...
fails_with() {
  local status=0
  "${@:2}" >/tmp/out 2>&1 || status=$?
  cat /tmp/out
  [ "$status" != 0 ] && grep -qF -- "$1" /tmp/out
}

# status_says VOLUME TEXT
status_says() {
  local status
  status="$(ctl volume status "$1" 2>&1 || true)"
  echo "$status"
  [[ $status == *"$2"* ]]
}

becomes_healthy() {
  eventually status_says "$1" 'started, healthy'
}

start_nodes() {
  servers=()
  for node in 1 2; do
    brickd --state "/state/n$node" --socket "/run/n$node.sock" --node-name "n$node" --listen "127.0.0.1:1000$node" \
      --metrics none 2>>"/tmp/n$node.log" &
    servers+=("$!")
  done
  for node in 1 2; do
    eventually brickctl --socket "/run/n$node.sock" peer list
  done
}

mount_volume() {
  mkdir -p "/mnt/$1"
  brickfs "localhost:/$1" "/mnt/$1" -o poll=off,socket=/run/n1.sock --log-file /tmp/mount.log
}

# mirrored_volume NAME PROPERTY...: a mounted volume with one dataset in each of the pools 'one' and 'two'.
mirrored_volume() {
  for pool in one two; do
    zfs create "${@:2}" "$pool/$1"
  done
  ctl volume create "$1" --replica 2 --start "n1:/one/$1/brick" "n2:/two/$1/brick" >/dev/null
  mount_volume "$1"
  becomes_healthy "$1"
}

remove_volume() {
  ! grep -q " /mnt/$1 " /proc/mounts || umount "/mnt/$1"
  ctl volume stop "$1" >/dev/null
  ctl volume delete "$1" >/dev/null
}

# create_pool NAME DISK OPTION...: zpool would partition a whole disk, and then wait for udev.
create_pool() {
  printf 'n\np\n1\n2048\n\nw\n' | fdisk "$2" >/dev/null
  zpool create -O acltype=posixacl -O xattr=sa "${@:3}" "$1" "${2}1"
}

mib() {
  echo $(($(stat -f -c "%$1 * %S" "$2") >> 20))
}

# is_about MIB EXPECTED_MIB
is_about() {
  echo "$1 MiB instead of $2 MiB"
  [ $(($1 * 100 / $2)) -ge 95 ] && [ $(($1 * 100 / $2)) -le 104 ]
}

has_size() {
  is_about "$(mib b "$1")" "$2"
}

check_refusals() {
  step "refuse unsuitable and unsafe properties"
  refused() { fails_with "$1" ctl volume create refused "n1:$2/brick"; }
  zfs create -o acltype=off one/default
  refused acltype=posixacl /one/default
  zfs create -o casesensitivity=insensitive -o normalization=formD one/share
  refused casesensitivity=sensitive /one/share
  grep -q utf8only=off /tmp/out
  zfs create -o sync=disabled one/fast
  refused 'zfs set sync=standard one/fast' /one/fast
  create_pool old /dev/vdd -o feature@zilsaxattr=disabled
  refused 'zpool set feature@zilsaxattr=enabled old' /old
  echo 1 >/sys/module/zfs/parameters/zfs_nocacheflush
  refused zfs_nocacheflush=1 /one
  echo 0 >/sys/module/zfs/parameters/zfs_nocacheflush
  mv /bin/zfs /bin/hidden
  refused 'cannot be read' /one
  mv /bin/hidden /bin/zfs

  step "report both hazards of existing bricks, until the advice is followed"
  ctl volume create forced --force --start n1:/old/brick >/dev/null
  eventually status_says forced 'zpool set feature@zilsaxattr=enabled old'
  status_says forced 'not healthy'
  zpool set feature@zilsaxattr=enabled old
  becomes_healthy forced
  zfs set sync=disabled old
  eventually status_says forced 'zfs set sync=standard old'
  status_says forced 'not healthy'
  zfs set sync=standard old
  becomes_healthy forced
  remove_volume forced
}

check_space() {
  step "count a pool once, and datasets with their own limits separately"
  zfs create one/first
  zfs create one/second
  ctl volume create spread --start n1:/one/{first,second}/brick >/dev/null
  mount_volume spread
  zpool sync one
  eventually has_size /mnt/spread $(($(zfs list -Hp -o used,available one | tr '\t' +) >> 20))
  is_about "$(mib a /mnt/spread)" "$(mib a /one)"
  zfs set refquota=3G refreservation=3G one/first one/second
  eventually has_size /mnt/spread 6144
  remove_volume spread
  zfs set refreservation=none one/first one/second
}

# roll_back POOL VOLUME
roll_back() {
  step "heal the running brick in '$1/$2' after a rollback"
  zfs snapshot "$1/$2@before"
  dd if=/tmp/noise of="/mnt/$2/after-$1" bs=1M conv=fsync status=none
  zfs rollback "$1/$2@before"
  eventually cmp /tmp/noise "/$1/$2/brick/after-$1"
  becomes_healthy "$2"
  cmp /tmp/noise "/mnt/$2/after-$1"
}

# fill DIRECTORY: acts as another program that uses up a dataset.
fill() {
  while cat /tmp/noise >>"$1/filler" 2>/dev/null; do :; done
  zpool sync
  while cat /tmp/noise >>"$1/filler" 2>/dev/null; do zpool sync; done
}

# check_full_datasets PROPERTY
check_full_datasets() {
  step "empty a volume whose $1 another program has used up"
  local mount="/mnt/$1"
  mirrored_volume "$1" -o "$1=64M"
  for number in $(seq 12); do
    cat /tmp/noise >"$mount/$number"
  done
  sync "$mount"/*
  fill "/one/$1"
  fill "/two/$1"
  cmp /tmp/noise "$mount/1"
  rm "$mount"/[1-5]
  sync "$mount"

  step "restart the nodes on full datasets"
  kill "${servers[@]}"
  wait "${servers[@]}"
  fill "/one/$1"
  fill "/two/$1"
  start_nodes
  eventually cmp /tmp/noise "$mount/6"
  rm "$mount"/*
  rm /{one,two}/"$1"/filler
  becomes_healthy "$1"

  step "fill the volume through the mount, and empty it"
  fails_with 'No space left' bash -c "while cat /tmp/noise >>$mount/large; do :; done; exit 1"
  [ "$(stat -c %s "$mount/large")" -gt $((40 << 20)) ]
  rm "$mount/large"
  eventually dd if=/tmp/noise of="$mount/new" bs=1M conv=fsync
  becomes_healthy "$1"
  cmp /tmp/noise "/two/$1/brick/new"
  # The brick was opened on a full dataset, which had no room for the file that shows a rollback.
  roll_back two "$1"
  remove_volume "$1"
}

check_rollback() {
  mirrored_volume rolled
  roll_back one rolled
  roll_back two rolled
  remove_volume rolled
}

cut_power() {
  step "adopt a directory, and take a snapshot"
  zfs create one/single
  mkdir /one/single/brick
  echo adopted >/one/single/brick/adopted
  ctl volume adopt single n1:/one/single/brick >/dev/null
  eventually ctl volume start single
  mount_volume single
  mirrored_volume double
  echo first >/mnt/double/changed
  ctl snapshot create double first >/dev/null
  becomes_healthy single

  step "sync files, and cut the power before ZFS commits its pools"
  zfs create -o sync=disabled one/unsafe
  zfs create -o sync=disabled two/unsafe
  echo 3600 >/sys/module/zfs/parameters/zfs_txg_timeout
  zpool sync
  for pool in one two; do
    dd if=/tmp/data of="/$pool/unsafe/control" conv=fsync status=none
  done
  for mount in /mnt/{single,double}; do
    mkdir -p "$mount/dir/sub"
    for number in 1 2 3 4 5; do
      dd if=/tmp/data of="$mount/dir/sub/new" bs=64k conv=fsync status=none
      mv "$mount/dir/sub/new" "$mount/dir/sub/$number"
    done
    echo second | dd of="$mount/changed" conv=fsync status=none
    sync "$mount"/{dir/sub,dir,.}
  done
  exit 75
}

check_power_cut() {
  step "find the synced files after the power cut"
  zpool import -d /dev -f one
  zpool import -d /dev -f two
  # Their absence proves that only the intent log has kept the other files.
  test ! -e /one/unsafe/control
  test ! -e /two/unsafe/control
  start_nodes
  for volume in single double; do
    becomes_healthy "$volume"
    mount_volume "$volume"
  done
  for place in /mnt/{single,double} /{one,two}/double/brick; do
    for number in 1 2 3 4 5; do
      cmp /tmp/data "$place/dir/sub/$number"
    done
    test "$(cat "$place/changed")" = second
  done
  mount_volume double@first
  test "$(cat /mnt/single/adopted /mnt/double@first/changed)" = $'adopted\nfirst'
  echo later >/mnt/double/later
}

seq 30000 >/tmp/data
touch /tmp/out
mkdir /state
[ "$BOOT" = 2 ] || mkfs.xfs -q /dev/vda
mount -t xfs /dev/vda /state
if [ "$BOOT" = 2 ]; then
  check_power_cut
  exit
fi

head -c 2097152 /dev/urandom >/tmp/noise
create_pool one /dev/vdb
create_pool two /dev/vdc
start_nodes
ctl peer token | brickctl --socket /run/n2.sock peer join --token - >/dev/null
check_refusals
check_space
check_full_datasets refquota
check_full_datasets quota
check_rollback
cut_power

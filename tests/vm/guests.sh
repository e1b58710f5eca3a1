# Functions for the scenarios that start guests, control them and verify their disks. A host runs one guest at a time.
# shellcheck shell=bash disable=SC2034,SC2154

# All guests append to this file, so a guest's output continues after a migration.
console="$site/console.log"
# On a busy machine, the kernel's check of the emulated timer can fail.
kernel_options='console=ttyS0 loglevel=3 panic=-1 no_timer_check mitigations=off cryptomgr.notests init_on_alloc=0'
# In software emulation, qemu 7.2 can miss changes to the guest's memory during a live migration, and the guest then
# crashes. The faulty code runs only if the size of the memory is a multiple of 256 KiB.
memory=$((128 * 1024 + 8))K
declare -A qemu_pid

# use_format raw|qcow2: sets $format, $image and $drive from the page's commands, and creates the image.
use_format() {
  local create
  format="$1"
  create="$(from_page 'qemu-img create')"
  on host1 bash -ec "${create//raw/$format}" >/dev/null
  drive="$(from_page qemu-system-x86_64 | grep -oP -- '-drive \K\S+')"
  drive="${drive//raw/$format}"
  image="$(grep -oP 'file=\K[^,]+' <<<"$drive")"
}

# qemu_on on|start_on HOST TASK [OPTION...]: the tasks are those of the script 'init'.
qemu_on() {
  "$1" "$2" qemu-system-x86_64 -accel tcg -cpu Westmere -m "$memory" -nodefaults -nic none -display none -no-reboot \
    -chardev "file,id=console,path=$console,append=on" -serial chardev:console \
    -kernel "$site/vmlinux" -initrd "$site/initrd" -append "$kernel_options task=$3" -drive "$drive" "${@:4}"
}

# start_qemu HOST TASK [OPTION...]
start_qemu() {
  rm -f "$site/$1"/monitor.{in,out}
  mkfifo "$site/$1"/monitor.{in,out}
  # The inherited descriptor keeps the first command in the pipe until qemu reads it.
  qemu_on start_on "$1" "$2" -qmp "pipe:$site/$1/monitor" "${@:3}" 2>>"$site/$1-qemu.log" 3<>"$site/$1/monitor.in"
  qemu_pid[$1]=$!
  qmp "$1" '{"execute": "qmp_capabilities"}' >/dev/null
}

# start_writer HOST: boots a guest that writes records, starting at the beginning of the disk.
start_writer() {
  : >"$console"
  start_qemu "$1" write
  keeps_writing
}

# qmp HOST JSON: sends a command to qemu and prints the result. Events are skipped.
qmp() {
  local line
  echo "$2" 1<>"$site/$1/monitor.in"
  while read -r -t "$wait_s" line; do
    if [[ "$line" = '{"return"'* || "$line" = '{"error"'* ]]; then
      jq --exit-status --raw-output .return <<<"$line"
      return
    fi
  done <>"$site/$1/monitor.out"
  return 1
}

# monitor HOST COMMAND: runs a command of qemu's human monitor.
monitor() {
  qmp "$1" "{\"execute\": \"human-monitor-command\", \"arguments\": {\"command-line\": \"$2\"}}"
}

# has_status HOST STATUS
has_status() {
  [ "$(qmp "$1" '{"execute": "query-status"}' | jq --raw-output .status)" = "$2" ]
}

# Prints the number of records whose sync the guest has seen succeed.
synced() {
  awk '/^synced [0-9]+ records/ { count = $2 } END { print count + 0 }' "$console"
}

longest_write_s() {
  awk '/^synced [0-9]+ records in [0-9]+ ms/ && $5 > most { most = $5 } END { printf "%.1f", most / 1000 }' "$console"
}

saw_no_error() {
  ! grep -E 'guest failed|I/O error|Kernel panic' "$console"
}

has_synced_or_failed() {
  [ "$(synced)" -ge "$1" ] || ! saw_no_error
}

# Waits until the guest has synced 16 more records.
keeps_writing() {
  eventually has_synced_or_failed $(($(synced) + 16))
  saw_no_error
}

# Kills the node with the primary while the guest writes, and sets $victim to its name.
fail_over() {
  local survivor=node1 successor
  victim="$(primary_node node1)"
  [ "$victim" != node1 ] || survivor=node2
  kill_node "$victim"
  keeps_writing
  successor="$(primary_node "$survivor")"
  [ "$successor" != "$victim" ]
  step "$successor took over from $victim, and the guest's longest write took $(longest_write_s) s"
}

# holds_records MACHINE FILE: checks that an image has every record that the guest has synced.
holds_records() {
  local count
  count="$(synced)"
  [ "$count" -gt 0 ]
  on "$1" qemu-img dd -f "$format" -O raw bs="$record_bytes" count="$count" if="$2" of="$site/copy"
  records 0 "$count" | cmp - "$site/copy"
}

has_no_locks() {
  local locks
  locks="$(on node1 brickctl volume locks vms)" && [[ "$locks" != *"${image##*/}"* ]]
}

# The kernel releases the locks of a process that has ended in the background.
wait_until_unlocked() {
  eventually has_no_locks
}

# verify_image HOST: checks the image through a mount and on every brick. No guest may be running.
verify_image() {
  local node status=0
  saw_no_error
  wait_until_unlocked
  holds_records "$1" "$image"
  if [ "$format" = qcow2 ]; then
    # The exit code 3 means leaked clusters, which a killed qemu may leave.
    on "$1" qemu-img check -q "$image" 2>"$site/check.log" || status=$?
    [[ "$status" = [03] ]]
  fi
  wait_until_healthy
  for node in "${nodes[@]}"; do
    holds_records "$node" "/srv/disk1/vms/${image##*/}"
  done
  step "all $(synced) synced records are in the image, on every brick"
}

# is_locked_for HOST: a qemu that did get the lock would boot, do nothing and exit with 0.
is_locked_for() {
  fails_with 'Failed to get "write" lock' qemu_on on "$1" none
}

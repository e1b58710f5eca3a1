# A scenario for run.sh: what a guest sees when all nodes are down, when the volume is full, and when it loses its lock.
# shellcheck shell=bash disable=SC2154

# Longer than the mount's default timeout, and than the lease of its locks.
outage_s=40

# stalls_for SECONDS: the guest runs, but completes at most the write that was already answered.
stalls_for() {
  local count
  count="$(synced)"
  sleep "$1"
  [ "$(synced)" -le $((count + 1)) ]
  has_status host1 running
}

has_paused_or_failed() {
  ! saw_no_error || has_status host1 io-error
}

# The primary learns of the other replicas' free space a moment after the status shows it.
has_room() {
  [ "$(on host1 df --output=avail --block-size=1M /mnt/vms | tail -n 1)" -gt 100 ]
}

# A guest that has lost its lock pauses, and pauses again when it is resumed.
stays_paused() {
  local count
  eventually has_paused_or_failed
  saw_no_error
  count="$(synced)"
  qmp host1 '{"execute": "cont"}' >/dev/null
  eventually has_status host1 io-error
  [ "$(synced)" -le $((count + 1)) ]
  saw_no_error
}

use_format raw
start_writer host1

step "stop all nodes for $outage_s s"
for node in "${nodes[@]}"; do
  disconnect "$node"
done
for node in "${nodes[@]}"; do
  kill_node "$node"
done
stalls_for "$outage_s"
for node in "${nodes[@]}"; do
  start_node "$node"
done
keeps_writing
is_locked_for host2
wait_until_healthy

step "fill the volume, make room, and resume the guest"
on host2 bash -c 'for size in 64M 1M 64K; do while fallocate -l $size "$(mktemp /mnt/vms/filler.XXXXXX)"; do :; done; done' \
  2>"$site/fill.log"
eventually has_status host1 io-error
on host2 find /mnt/vms -name 'filler.*' -delete
eventually has_room
monitor host1 cont >/dev/null
keeps_writing
wait_until_healthy

step "delay a failover by $outage_s s"
primary="$(primary_node node1)"
backup="$([ "$primary" = node1 ] && echo node2 || echo node1)"
disconnect "$primary"
kill_node "$backup"
kill_node "$primary"
stalls_for "$outage_s"
start_node "$backup"
stays_paused
end_process "${qemu_pid[host1]}"
start_node "$primary"
verify_image host2

step "disconnect host1, and take its image over on host2"
use_format raw
start_writer host1
disconnect host1
disconnected_at="$SECONDS"
is_locked_for host2
wait_until_unlocked
step "the lock was free after $((SECONDS - disconnected_at)) s"
verify_image host2
# The range includes the record that host1 is still trying to write.
bytes=$((($(synced) + 2) * record_bytes))
qemu_on on host2 "discard bytes=$bytes"
grep -q '^discarded' "$console"

step "reconnect host1, which must not write to the image again"
reconnect host1
stays_paused
end_process "${qemu_pid[host1]}"
on host2 cmp --bytes "$bytes" "$image" /dev/zero

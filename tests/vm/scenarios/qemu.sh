# A scenario for run.sh: the image lock, a failover, live migration and discard, with a raw image and with qcow2.
# shellcheck shell=bash disable=SC2154

# migrate FROM TO
migrate() {
  local incoming command
  incoming="$(grep -oP -m 1 -- '-incoming \K[^ `]+' "$page")"
  command="$(from_page 'migrate ')"
  start_qemu "$2" write -incoming "$incoming"
  monitor "$1" "${command/host2/$2}" >"$site/migrate.log"
  eventually has_status "$1" postmigrate
  eventually has_status "$2" running
  end_process "${qemu_pid[$1]}"
}

# allocated NODE: prints the bytes that the image takes on the node's brick. du would include XFS's speculative
# preallocation, which comes and goes by itself.
allocated() {
  on "$1" xfs_bmap -l "/srv/disk1/vms/${image##*/}" |
    awk '$NF == "blocks" && !/hole/ { sectors += $(NF - 1) } END { print sectors * 512 }'
}

declare -A before
for format in raw qcow2; do
  step "$format: start a guest on host1, and a second one on host2"
  use_format "$format"
  start_writer host1
  is_locked_for host2

  step "$format: kill the node with the primary"
  fail_over
  is_locked_for host2

  step "$format: migrate to host2 while the node is down, and back after its return"
  migrate host1 host2
  keeps_writing
  is_locked_for host1
  start_node "$victim"
  migrate host2 host1
  keeps_writing
  is_locked_for host2
  end_process "${qemu_pid[host1]}"
  verify_image host2

  step "$format: discard the records in a guest"
  written=$(($(synced) * record_bytes))
  for node in "${nodes[@]}"; do
    before[$node]="$(allocated "$node")"
  done
  qemu_on on host2 "discard bytes=$written"
  grep -q '^discarded' "$console"
  for node in "${nodes[@]}"; do
    freed=$((before[$node] - $(allocated "$node")))
    step "$node freed $freed bytes, and the guest had written $written"
    [ "$freed" -ge $((written * 9 / 10)) ]
  done
done

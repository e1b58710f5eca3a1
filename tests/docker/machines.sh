# Part of run.sh. Boots and removes the machines node1 to node3, which are those of the manual's other tests (host.sh) with
# Docker added. Each has its own network namespace, and their bridge is in a fourth one, which has no route out.

NODES=(node1 node2 node3)
NET=brickfs-test-$$-0
declare -A script_of=() input_of=() init_of=()
namespaces=() loop_devices=()

make_site() {
  local number node device
  echo '127.0.0.1 localhost' >"$SITE/hosts"
  ip netns add "$NET-switch"
  namespaces+=("$NET-switch")
  ip -n "$NET-switch" link add br0 up type bridge
  for number in 1 2 3; do
    node=node$number
    ip netns add "$NET-$node"
    namespaces+=("$NET-$node")
    ip -n "$NET-switch" link add "$node" up master br0 type veth peer name lan netns "$NET-$node"
    ip -n "$NET-$node" address add "10.77.0.$number/24" dev lan
    ip -n "$NET-$node" link set lan up
    ip -n "$NET-$node" link set lo up
    echo "10.77.0.$number $node" >>"$SITE/hosts"
    mkdir "$SITE/$node"
    truncate --size 512M "$SITE/$node/disk.img"
    device=$(losetup --find --show "$SITE/$node/disk.img")
    loop_devices+=("$device")
    echo "$device" >"$SITE/$node/DISK"
    echo /dev/null >"$SITE/$node/NEW_DISK"
  done
}

# on NODE SCRIPT: runs shell commands on a machine, and fails with the first of them that fails.
on() {
  nsenter --target "${init_of[$1]}" --mount --uts --ipc --net --pid \
    env -i --chdir=/root PATH="$SYSTEM_PATH" HOME=/root COMPOSE_PROGRESS=quiet timeout 300 bash -e -o pipefail -c "$2" </dev/null
}

on_all() {
  local node
  for node in "${NODES[@]}"; do on "$node" "$1"; done
}

# power_on NODE...: returns when systemctl works on these machines.
power_on() {
  local node input
  for node; do
    : >"$SITE/$node/init"
    # host.sh kills its machine when this pipe closes, so no machine outlives the test.
    exec {input}> >(exec nsenter --net="/run/netns/$NET-$node" "$PROJECT/tests/tests/project/manual/host.sh" \
      "$SITE" "$node" "$LAYER:$IMAGE" "$PROJECT" "$PROGRAMS" >"$SITE/$node/init" 2>"$SITE/$node/host.log")
    script_of[$node]=$! input_of[$node]=$input
    eventually "$node starts" test -s "$SITE/$node/init"
    init_of[$node]=$(<"$SITE/$node/init")
    eventually "$node runs systemd" test -e "/proc/${init_of[$node]}/root/run/systemd/journal/flushed"
  done
}

# power_off NODE...: shuts these machines down cleanly, all at once.
power_off() {
  local node
  for node; do kill -RTMIN+4 "${init_of[$node]}"; done
  for node; do
    eventually "$node shuts down" test ! -e "/proc/${init_of[$node]}"
    remove_machine "$node"
  done
}

# A line on its input makes host.sh kill the machine. A signal could interrupt a clean-up that it has already begun.
remove_machine() {
  (echo >&"${input_of[$1]}") 2>/dev/null || true
  wait "${script_of[$1]}" || true
  unset "script_of[$1]" "input_of[$1]" "init_of[$1]"
}

unplug() { ip -n "$NET-switch" link set "$1" nomaster; }
plug_in() { ip -n "$NET-switch" link set "$1" master br0; }

remove_site() {
  local name
  for name in "${!script_of[@]}"; do remove_machine "$name"; done
  for name in "${loop_devices[@]}"; do losetup --detach "$name"; done
  for name in "${namespaces[@]}"; do ip netns delete "$name"; done
  rm -rf --one-file-system "$SITE"
}

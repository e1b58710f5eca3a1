# Sets up the nodes node1 to node3 and the hosts host1 and host2 with the volume of the page, and then runs one scenario.
# run.sh starts this script as the first process of new namespaces, with the arguments WORK_DIR CACHE_DIR SCENARIO.
# shellcheck shell=bash
set -Eeuo pipefail
shopt -s inherit_errexit
if [ $$ != 1 ]; then
  echo "this script changes mounts and networks, so run it only through tests/vm/run.sh" >&2
  exit 1
fi

here="$(dirname "$0")"
page="$here/../../docs/virtual-machines.md"
# Every machine sees this directory. Its path is short enough for sockets, and open to libvirt's unprivileged qemu.
site=/run/site
nodes=(node1 node2 node3)
hosts=(host1 host2)
# A process in each machine's namespaces, and each node's brickd.
declare -A machine_pid brickd_pid
wait_s=300

# Errors in subshells reach the main shell, which reports them once.
report_failure() {
  [ "$BASHPID" = 1 ] || return 0
  echo "FAILED: $BASH_COMMAND"
  local frame=0
  while caller $((frame++)); do :; done
  tail -v -n 10 "$site"/*.log
}
trap 'report_failure >&2' ERR

step() {
  echo "[$SECONDS s] $*"
}

# Repeats a command until it succeeds, for up to $wait_s seconds.
eventually() {
  local deadline=$((SECONDS + wait_s))
  until "$@" >"$site/last-wait.log" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.2
  done
}

# fails_with TEXT COMMAND...
fails_with() {
  local output
  if output="$("${@:2}" 2>&1)" || [[ "$output" != *"$1"* ]]; then
    echo "expected a failure with '$1', but the output of '${*:2}' was: $output" >&2
    return 1
  fi
}

# from_page START: prints the first line of the page that begins with START, joined with its continuation lines.
from_page() {
  sed -e ':join' -e '/\\$/ { N; s/\\\n *//; b join }' "$page" |
    awk -v start="$1" 'index($0, start) == 1 && !found++; END { exit !found }'
}

# on MACHINE COMMAND...
on() {
  nsenter --target "${machine_pid[$1]}" --mount --net --uts "${@:2}"
}

# start_on MACHINE COMMAND...: runs the command in the background, and leaves its own process ID in $!.
start_on() {
  nsenter --target "${machine_pid[$1]}" --mount --net --uts "${@:2}" &
}

# run_from_page MACHINE START
run_from_page() {
  local command
  command="$(from_page "$2")"
  on "$1" bash -euo pipefail -c "$command"
}

# end_process PID
end_process() {
  kill -KILL "$1"
  wait "$1" 2>/dev/null || [ $? = 137 ]
}

# add_machine NAME ADDRESS: each machine has its own network, host name, /etc and state.
add_machine() {
  local own="$site/$1"
  mkdir -p "$own"/{etc,overlay}
  echo "$2 $1" >>"$site/hosts"
  unshare --mount --net --uts bash -ec "hostname $1; touch $own/started; exec sleep infinity" &
  machine_pid[$1]=$!
  eventually test -e "$own/started"
  ip link add "$1" master switch up type veth peer name lan netns "${machine_pid[$1]}"
  on "$1" bash -e <<END
    ip link set lo up
    ip address add $2/24 dev lan
    ip link set lan up
    mount -t sysfs -o ro sysfs /sys
    mount -t overlay -o lowerdir=/etc,upperdir=$own/etc,workdir=$own/overlay overlay /etc
    mount --bind $site/hosts /etc/hosts
    for directory in /etc/brickfs /etc/libvirt /run/brickfs /run/libvirt /mnt /srv /var/{cache,lib,log}; do
      mkdir -p \$directory
      mount -t tmpfs -o mode=755 tmpfs \$directory
    done
END
}

# restrict_host HOST: libvirt probes KVM and the hardware, and changes kernel settings. It must reach none of those.
restrict_host() {
  on "$1" bash -e <<'END'
    mkdir /mnt/dev
    mount -t tmpfs -o mode=755 tmpfs /mnt/dev
    cp -a /dev/{null,zero,full,random,urandom,fuse} /mnt/dev/
    ln -s /proc/self/fd /mnt/dev/fd
    mount --move /mnt/dev /dev
    mount --bind -o ro /proc/sys /proc/sys
END
}

disconnect() {
  ip link set "$1" nomaster
}

reconnect() {
  ip link set "$1" master switch
}

start_node() {
  reconnect "$1"
  start_on "$1" brickd --advertise "$1:24180" --poll off 2>>"$site/$1.log"
  brickd_pid[$1]=$!
}

# The node is disconnected first, so that its peers get no TCP resets, as when a machine dies.
kill_node() {
  disconnect "$1"
  end_process "${brickd_pid[$1]}"
}

wait_until_healthy() {
  eventually on node1 brickctl volume status vms --check
}

# primary_node NODE: asks NODE which node has the primary.
primary_node() {
  on "$1" brickctl volume status vms | awk '$1 == "0" && match($0, /node[0-9]:/) { print substr($0, RSTART, 5); found = 1 }
    END { exit !found }'
}

mount -t tmpfs -o mode=755 tmpfs /run
mkdir "$1/site" "$site"
mount --bind "$1/site" "$site"
cp "$1/initrd" "$2/kernel/vmlinux" "$site/"
cp "$3" "$site/scenario"
cp "$page" "$site/page"
page="$site/page"
# shellcheck source=tests/vm/records.sh
source "$here/records.sh"
# shellcheck source=tests/vm/guests.sh
source "$here/guests.sh"

# BrickFS, libvirt and qemu appear to be installed.
layers="$1/usr:$2/libvirt/usr"
[ ! -d "$2/qemu" ] || layers+=":$2/qemu/usr"
mount -t overlay -o "ro,lowerdir=$layers:/usr" overlay /usr
export PATH=/usr/sbin:/usr/bin

step "start the machines"
ip link add switch up type bridge
echo '127.0.0.1 localhost' >"$site/hosts"
number=0
for machine in "${nodes[@]}" "${hosts[@]}"; do
  add_machine "$machine" "192.0.2.$((++number))"
done
for node in "${nodes[@]}"; do
  truncate --size 2G "$site/$node/disk"
  mkfs.xfs -q "$site/$node/disk"
  on "$node" mount -o loop,X-mount.mkdir "$site/$node/disk" /srv/disk1
  start_node "$node"
  eventually on "$node" brickctl peer list
  if [ "$node" != node1 ]; then
    on node1 brickctl peer token 2>>"$site/setup.log" | on "$node" brickctl peer join --token - >/dev/null
  fi
done

step "create and mount the volume"
run_from_page node1 'brickctl volume create' >/dev/null
for host in "${hosts[@]}"; do
  restrict_host "$host"
  on node1 brickctl client add "$host" --volume vms 2>>"$site/setup.log" |
    on "$host" brickctl client install - >/dev/null
  run_from_page "$host" 'mount -t brickfs'
done
wait_until_healthy
eventually on node1 brickctl cluster status --check

# shellcheck source=/dev/null
source "$site/scenario"
step "done"

# Sourced by run.sh. Boots the manual's test machines with Python added, each in its own network namespace.
# The caller sets 'project', 'cache' and 'site', and calls remove_machines when it exits.
readonly names=(node1 node2 node3 node4 client1)
readonly image="$project/target/tools/machine" layer="$cache/layer"
# The Rust tests remove abandoned namespaces with this prefix.
readonly network="brickfs-test-$$-ansible"
declare -A init_of keeper_of script_of
namespaces=() loops=()

# Builds an overlay layer for the image, with Python and with a user who may use sudo.
build_layer() {
  if [ "$layer" -nt "$image" ] && [ "$layer" -nt "${BASH_SOURCE[0]}" ]; then return; fi
  local new="$site/layer"
  mkdir -p "$new"/{upper/packages/partial,work,root}
  apt-get install -qq --download-only --no-install-recommends -o APT::Sandbox::User=root -o Dir::Cache="$new/upper/packages" \
    -o Dir::Cache::archives="$new/upper/packages" -o Dir::State::status="$image/var/lib/dpkg/status" python3
  unshare --mount --net --pid --fork bash -euo pipefail -s "$image" "$new" <<'INSIDE'
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$2/root"
DEBIAN_FRONTEND=noninteractive chroot "$2/root" bash -euo pipefail -c '
  find /packages -name "*.deb" -print0 | xargs -0r apt-get install -qq --no-install-recommends >/dev/null
  rm -r /packages
  : >/etc/apt/sources.list
  useradd --create-home --password "*" deploy
  install -D /root/.ssh/authorized_keys -m 644 /home/deploy/.ssh/authorized_keys
  echo "deploy ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/deploy' </dev/null
INSIDE
  rm -rf "$layer"
  mv "$new/upper" "$layer"
  touch "$layer"
}

add_namespace() {
  ip netns add "$network-$1"
  namespaces+=("$network-$1")
  ip -n "$network-$1" link set lo up
}

# Makes the network, the disks and an SSH configuration. Ansible runs in the namespace of the bridge.
prepare_machines() {
  local name disk number=0
  add_namespace control
  ip -n "$network-control" link add br0 type bridge
  ip -n "$network-control" address add 10.77.0.254/24 dev br0
  ip -n "$network-control" link set br0 up
  echo "127.0.0.1 localhost" >"$site/hosts"
  for name in "${names[@]}"; do
    number=$((number + 1))
    add_namespace "$name"
    ip -n "$network-control" link add "$name" type veth peer name lan netns "$network-$name"
    ip -n "$network-control" link set "$name" master br0 up
    ip -n "$network-$name" address add "10.77.0.$number/24" dev lan
    ip -n "$network-$name" link set lan up
    echo "10.77.0.$number $name" >>"$site/hosts"
    printf 'Host %s\n  HostName 10.77.0.%s\n' "$name" "$number" >>"$site/ssh_config"
    mkdir "$site/$name"
    for disk in DISK NEW_DISK; do
      truncate --size 320M "$site/$name/$disk.img"
      loops+=("$(losetup --find --show "$site/$name/$disk.img")")
      echo "${loops[-1]}" >"$site/$name/$disk"
    done
  done
  cat >>"$site/ssh_config" <<CONFIG
Host *
  User deploy
  IdentityFile "$image/root/.ssh/id_ed25519"
  UserKnownHostsFile "$image/root/.ssh/known_hosts"
  UpdateHostKeys no
  KexAlgorithms curve25519-sha256
  ControlMaster auto
  ControlPersist 10m
CONFIG
  mkdir "$site/empty"
}

# on NAME COMMAND runs a shell command on a machine.
on() {
  nsenter --target "${init_of[$1]}" --mount --uts --ipc --net --pid env -i --chdir=/ HOME=/root PATH=/usr/sbin:/usr/bin \
    timeout 300 bash -euo pipefail -c "$2"
}

# eventually WHAT COMMAND... waits for a condition.
eventually() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" >/dev/null; do
    ((SECONDS < deadline)) || fail "timed out until $1"
    sleep 0.2
  done
}

power_on() {
  local name
  for name; do
    rm -f "$site/$name"/{stdin,stdout}
    mkfifo "$site/$name"/{stdin,stdout}
    # host.sh kills its machine when its standard input closes, which also happens if this script is killed.
    tail --pid=$$ -f /dev/null >"$site/$name/stdin" &
    keeper_of[$name]=$!
    nsenter --net="/run/netns/$network-$name" "$project/tests/tests/project/manual/host.sh" "$site" "$name" "$layer:$image" \
      "$site/empty" "$site/empty" <"$site/$name/stdin" >"$site/$name/stdout" 2>"$site/$name/host.log" &
    script_of[$name]=$!
    read -r "init_of[$name]" <"$site/$name/stdout" || fail "$name did not start: $(cat "$site/$name"/{host,boot}.log)"
  done
  for name; do
    eventually "systemd runs on $name" test -e "/proc/${init_of[$name]}/root/run/systemd/journal/flushed"
    on "$name" 'systemctl is-system-running --wait >/dev/null || { systemctl --failed; false; }'
  done
}

# Kills the machines, as a power cut would.
power_off() {
  local name
  for name; do
    kill "${keeper_of[$name]}" || true
    wait "${script_of[$name]}" || true
    unset "script_of[$name]"
  done
}

remove_machines() {
  local item
  power_off "${!script_of[@]}"
  for item in "${loops[@]}"; do losetup --detach "$item"; done
  for item in "${namespaces[@]}"; do ip netns delete "$item"; done
}

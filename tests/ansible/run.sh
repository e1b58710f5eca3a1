#!/bin/bash
# Lints the Ansible role, and runs it over SSH against the manual's test machines. Run it as root.
# Usage: run.sh PACKAGES_DIR CACHE_DIR
# PACKAGES_DIR has the Debian packages. PYTHON chooses the interpreter for Ansible, and with it the release of ansible-core.
# The log of each playbook run stays in CACHE_DIR/logs.
set -Eeuo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C.UTF-8

fail() {
  echo "FAILED: $*" >&2
  exit 1
}
trap 'fail "line $LINENO of ${BASH_SOURCE[0]}: $BASH_COMMAND"' ERR

[ $# = 2 ] || fail "usage: run.sh PACKAGES_DIR CACHE_DIR"
[ "$(id -u)" = 0 ] || fail "the test machines need root"
here="$(dirname "$(realpath "$0")")"
project="$(realpath "$here/../..")" packages="$(realpath -e "$1")" cache="$(realpath -m "$2")"
example="$project/deploy/ansible" logs="$cache/logs" python="${PYTHON:-python3}"
[ -d "$project/target/tools/machine" ] || fail "target/tools/machine is missing: 'make downloads' builds it"
source "$here/machines.sh"

rm -rf "$logs"
mkdir -p "$logs"
site="$(mktemp -d -p /var/tmp brickfs-ansible-XXXXXX)"
clean_up() {
  trap '' INT TERM HUP
  trap - ERR
  set +e
  remove_machines
  rm -rf --one-file-system "$site"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP
chmod 755 "$site"

step() { printf '%4d s  %s\n' "$SECONDS" "$*"; }

# Runs the example playbook with the example inventory, the test's values, and those from 'change'. The PID namespace ends
# SSH's background processes. Sets 'log' and 'status'.
runs=0
run_playbook() {
  log="$logs/$((++runs)).log" status=0
  nsenter --net="/run/netns/$network-control" unshare --pid --fork --kill-child --mount-proc timeout 900 \
    "$tools/bin/ansible-playbook" -vvv -i "${inventory:-$example/inventory.yml}" -i "$site/values.yml" -i "$site/change.yml" \
    "$example/site.yml" "$@" </dev/null >"$log" 2>&1 || status=$?
}
change() { cat >"$site/change.yml"; }
no_change() { change <<<'all: {}'; }
recap() { sed -n '/^PLAY RECAP/,$p' "$log"; }
wrong() {
  grep -E '^(\[ERROR\]|fatal:|failed:|changed:)' "$log" | cut -c 1-400 | tail >&2 || true
  fail "$1; see $log"
}
changed_nothing() { [[ "$(recap)" == *changed=0* && ! "$(recap)" =~ changed=[1-9] ]] || wrong "the run changed something"; }

succeeds() {
  run_playbook "$@"
  [ "$status" = 0 ] || wrong "the run failed"
  # Ansible also warns when it first creates its own directory on a host.
  ! grep -P '^\[(DEPRECATION )?WARNING\]: (?!Module remote_tmp)' "$log" || wrong "the run printed a warning"
}
is_unchanged() {
  succeeds "$@"
  changed_nothing
}
# fails_with TEXT ARGUMENTS... requires TEXT in an error, because -vvv also prints the text of the role's scripts.
fails_with() {
  run_playbook "${@:2}"
  [ "$status" != 0 ] || wrong "the run succeeded"
  [[ "$(grep '^\[ERROR\]' "$log")" == *"$1"* ]] || wrong "no error says: $1"
}
is_refused() {
  fails_with "$@"
  changed_nothing
}
# prints NAME COMMAND EXPECTED
prints() {
  local output
  output="$(on "$1" "$2")"
  [ "$output" = "$3" ] || fail "on $1, '$2' printed '$output' instead of '$3'"
}
# json NAME ARGUMENTS FILTER EXPECTED
json() {
  local output
  output="$(on "$1" "brickctl -o json $2" | jq -rc "$3")"
  [ "$output" = "$4" ] || fail "on $1, '$3' of 'brickctl $2' is '$output' instead of '$4'"
}
all_are_bare() {
  for name in "${names[@]}"; do
    on "$name" 'test ! -e /usr/bin/brickctl; test ! -e /etc/brickfs; test ! -s /etc/fstab; cmp -n 1M /disks/first /dev/zero'
  done
}
boot() {
  power_on "$@"
  for name; do install "$here/brickctl-spy.sh" "/proc/${init_of[$name]}/root/usr/local/bin/brickctl"; done
}

step "install Ansible"
tools="$cache/$("$python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')"
[ -x "$tools/bin/pip" ] || "$python" -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"
"$tools/bin/pip" freeze | grep -E '^ansible-(core|lint)='
: >"$site/ansible.cfg"
export ANSIBLE_CONFIG="$site/ansible.cfg" ANSIBLE_HOME="$site/home" ANSIBLE_SSH_ARGS="-F $site/ssh_config" ANSIBLE_NOCOLOR=1

step "ansible-lint"
# It runs on a copy, because it writes a cache into the directory.
cp -r "$example" "$site/lint"
(cd "$site/lint" && PATH="$tools/bin:$PATH" ansible-lint --offline --strict --profile production)

step "boot the machines"
build_layer
prepare_machines
boot "${names[@]}"
cat >"$site/values.yml" <<YAML
all:
  vars:
    ansible_python_interpreter: /usr/bin/python3
    brickfs_package_dir: "$packages"
brickfs_servers:
  vars:
    brickfs_disks: [{device: /disks/first, mount_point: /srv/disk1}]
YAML

step "a bad inventory changes nothing"
change <<<'brickfs_servers: {hosts: {node3: {brickfs_disks: [{device: /disks/first, mountpoint: /srv/disk1}]}}}'
is_refused 'Entry 1 of brickfs_disks has the unknown key "mountpoint"'
change <<<'brickfs_servers: {vars: {brickfs_volumes: [{name: data, replica: 3, bricks: ["node1:/a", "node2:/a"]}]}}'
is_refused "has 2 bricks, but needs a multiple of 3"
change <<<'brickfs_servers: {vars: {brickfs_volumes: [{name: data, bricks: ["node1:/a"], options: {reserv: 5%}}]}}'
is_refused 'unknown option "reserv"'
change <<<'brickfs_servers: {vars: {brickfs_volumes: [{name: data, bricks: ["node9:/a"]}]}}'
is_refused "has a brick on node9"

step "a run with only some servers forms no cluster"
no_change
is_refused "this run lacks node1" --limit 'node2,node3'

step "a disk with data is kept, with or without a signature"
change <<<'brickfs_servers: {hosts: {node3: {brickfs_disks: [{device: /disks/new, mount_point: /srv/disk1}]}}}'
for case in 'echo precious >/disks/new|its first MiB has data' 'mkfs.ext4 -q /disks/new|it has a signature of ext4'; do
  on node3 "${case%|*}"
  before="$(on node3 'cksum </disks/new')"
  is_refused "${case#*|}"
  prints node3 'cksum </disks/new' "$before"
done

step "--check reports the work and does none of it"
no_change
succeeds --check --diff
grep -q '"format and mount /disks/first at /srv/disk1"' "$log" || wrong "--check does not name the disk"
all_are_bare

step "from bare machines to a mount"
succeeds
on client1 'findmnt --types fuse.brickfs /mnt/data >/dev/null; echo hello >/mnt/data/hello.txt; sync /mnt/data/hello.txt'
for name in node1 node2 node3; do prints "$name" 'cat /srv/disk1/data/hello.txt; systemctl is-enabled brickd' $'hello\nenabled'; done
json node2 'volume info data' '[.replica, .options.reserve]' '[3,"5%"]'
json node2 'client list' 'map([.name, .volume])' '[["client1.data","data"]]'
json node2 'volume get data' 'map(.key) | sort | join(" ")' \
  "$(sed -n '/^brickfs_option_names:/,/^$/s/^  - //p' "$example/roles/brickfs/vars/main.yml" | sort | paste -sd ' ')"
cluster="$(on node1 'brickctl -o json cluster status' | jq -r .cluster)"

step "a second run changes nothing"
is_unchanged
is_unchanged --check

step "nor does one with reordered hosts and renamed disks"
sed 's/^    node1:$/    NODE3:/; s/^    node3:$/    node1:/; s/NODE3/node3/' "$example/inventory.yml" >"$site/reordered.yml"
! cmp -s "$example/inventory.yml" "$site/reordered.yml" || fail "the inventory was not reordered"
change <<<'brickfs_servers: {vars: {brickfs_disks: [{device: /disks/new, mount_point: /srv/disk1}]}}'
inventory="$site/reordered.yml" is_unchanged
on node1 'cmp -n 1M /disks/new /dev/zero'

step "a stopped brickd stays stopped"
on node3 'systemctl stop brickd'
is_refused "brickd has run on node3 but does not answer"
on node3 'if systemctl is-active --quiet brickd; then exit 1; fi; systemctl start brickd'
eventually "the cluster is healthy" on node1 'brickctl cluster status --check'

step "other bricks in the inventory are refused"
change <<<'brickfs_servers: {vars: {brickfs_volumes: [{name: data, bricks: ["node1:/srv/disk1/data"]}]}}'
is_refused "which differ from the inventory"

step "add a node from an apt repository, while the first node is down"
mkdir "$site/apt"
cp "$packages"/brickfs-*_"$(dpkg --print-architecture)".deb "$site/apt"
(cd "$site/apt" && apt-ftparchive packages . >Packages && apt-ftparchive release . >../Release)
mkdir -m 700 "$site/gnupg"
GNUPGHOME="$site/gnupg" unshare --pid --fork --mount-proc bash -euc 'cd "$1"
  gpg --quiet --batch --passphrase "" --quick-generate-key test ed25519 sign 2>gpg.log
  gpg --quiet --clearsign --output apt/InRelease Release
  gpg --export --output key.gpg' bash "$site"
cat >>"$site/values.yml" <<YAML
  hosts:
    node4: {brickfs_package_dir: "", brickfs_apt_url: "file:/site/apt", brickfs_apt_key: "$site/key.gpg"}
YAML
no_change
power_off node1
has_new_leader() { on node2 'brickctl -o json cluster status' | jq -e '.leader != null and .leader != "node1" and (.may_be_old | not)'; }
eventually "the other nodes have a leader" has_new_leader
is_refused "connect to host 10.77.0.1 port 22" --limit 'node1,node4'
succeeds --limit node4
json node4 'cluster status' '[.cluster, (.nodes | map(.name) | sort)]' "[\"$cluster\",[\"node1\",\"node2\",\"node3\",\"node4\"]]"
boot node1
eventually "the cluster is healthy" on node1 'brickctl cluster status --check'

step "an interrupted run continues, and a volume that left the inventory is kept"
change <<'YAML'
brickfs_servers:
  vars:
    brickfs_settings: {max_client_mounts: 20}
    brickfs_volumes:
      - name: logs
        replica: 2
        bricks: ["node3:/srv/disk1/my $HOME", "node4:/srv/disk1/logs"]
        options: {comment: '-y $HOME ~ "a"; $(false)', cache-leases: off, reserve: 2, lease: 3000ms}
      - {name: big, disperse: 3, bricks: ["node1:/srv/disk1/big", "node2:/srv/disk1/big", "node4:/srv/disk1/big"]}
  hosts:
    node4:
      brickfs_disks: [{device: /disks/first, mount_point: /srv/disk1}, {device: /disks/new, mount_point: /srv/disk2, fs: ext4}]
      brickfs_mounts: [{volume: logs, path: /mnt/logs}]
brickfs_clients:
  vars:
    brickfs_mounts:
      - {volume: data, path: /mnt/data}
      - {volume: logs, path: /mnt/logs, read_only: true, options: [timeout=60]}
YAML
echo "volume start" >"$site/interrupt"
fails_with "non-zero return code"
json node1 'volume info logs' .status stopped
on node4 'umount /srv/disk2'
echo "client install" >"$site/interrupt"
fails_with "interrupted by the test"
rm "$site/interrupt"
is_refused "client1 lacks its bundle"
succeeds -e brickfs_reissue=true
is_unchanged
json node1 'volume info logs' '.options | [.comment, ."cache-leases", .reserve, .lease] | join("|")' \
  '-y $HOME ~ "a"; $(false)|off|2%|3000ms'
json node1 'client list' 'map(select(.name == "client1.logs").read_only)' '[true]'
json node1 'volume info big' '[.status, .coding]' '["started","2+1"]'
prints node4 'findmnt --noheadings --output FSTYPE /srv/disk2; grep ^max_client /etc/brickfs/brickd.toml' $'ext4\nmax_client_mounts = 20'
on node4 'echo line >/mnt/logs/log; sync /mnt/logs/log'
prints node3 'cat "/srv/disk1/my \$HOME/log"' line
prints client1 'cat /mnt/logs/log /mnt/data/hello.txt; grep -c "node4.*:/data " /etc/fstab' $'line\nhello\n1'
json node1 'volume info data' '[.status, (.bricks | length)]' '["started",3]'

step "the mounts return after a reboot"
power_off client1
boot client1
prints client1 'cat /mnt/logs/log /mnt/data/hello.txt' $'line\nhello'

step "a removed client is not admitted again"
on node1 'brickctl client remove client1.logs --yes >/dev/null'
is_refused "was revoked" --limit client1 -e brickfs_reissue=true

step "no key or token is in a log, an argument or a leftover file"
secret='PRIVATE KEY|brickfs1\.[[:alnum:]_-]{40}'
on node1 'brickctl peer token 2>/dev/null' | grep -cE "$secret" >/dev/null || fail "the pattern misses a token"
on client1 "grep -qE '$secret' /etc/brickfs/clients/client1.data@*"
grep -q 'peer join' "$site/arguments" && grep -q 'client install' "$site/arguments" || fail "the arguments were not recorded"
for name in "${names[@]}"; do on "$name" "journalctl --all >/site/$name.journal"; done
grep -q 'ansible.*Invoked with' "$site/client1.journal" || fail "the journal lacks Ansible's lines"
found=0
grep -rlE "$secret" "$logs" "$site"/{arguments,home,*.journal} "$site"/*/upper/{home,var/log} || found=$?
[ "$found" = 1 ] || fail "the files above have a secret, or could not be searched"
[ -e "$site/module-files" ] && [ ! -s "$site/module-files" ] || fail "a secret was in a module file: $(cat "$site/module-files")"

step "a reinstalled first node forms no second cluster"
no_change
power_off node1
rm -rf --one-file-system "$site/node1"/{upper,work}
boot node1
on node1 'dd if=/dev/zero of=/disks/first bs=1M count=1 status=none'
eventually "the other nodes have a leader" has_new_leader
is_refused "node1 has lost that node's state"
power_off node2 node3 node4
is_refused "No server reports an existing cluster" --limit node1
on node1 'test ! -e /usr/bin/brickd'

step "passed"

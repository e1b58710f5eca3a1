# Part of run.sh. Follows docs/docker.md from the mount to Swarm, and checks what the page says about each step.

LOG=/mnt/data/clock/log
MOUNT_SECTION='Mount the volume before Docker starts'

# page NODE HEADING NUMBER: runs a block of docs/docker.md.
page() { on "$1" "$(block docker.md "$2" "$3")"; }
# The ID of the running container of the service 'clock', which is also its host name. Fails if there is none.
clock_on() { on "$1" 'docker ps --quiet --filter name=clock | grep .'; }
no_clock_on() { prints "$1" 'docker ps --quiet --filter name=clock' ''; }
started_at() { on "$1" "docker inspect --format '{{.State.StartedAt}}' $2"; }
healthy() { eventually "the volume is healthy" on node1 'brickctl volume status data --check'; }

# writes READER NAME [FILE]: waits until the node READER sees a new line from the container with this host name.
writes() {
  local file=${3:-$LOG} lines
  eventually "$file exists" on "$1" "test -e $file"
  lines=$(on "$1" "wc -l <$file")
  eventually "$2 writes to $file" on "$1" "tail -n +$((lines + 1)) $file | grep '^$2 '"
}

# Looks at the machine's own disk, whether or not the volume covers the directory.
nothing_below_mount() {
  local found
  found=$(ls -A "$SITE/$1/upper/mnt/data")
  [ -z "$found" ] || fail "$1 has written below the mount point: $found"
}

set_up() {
  local node
  step "set up three nodes"
  make_site
  power_on "${NODES[@]}"
  on_all 'systemctl is-system-running --wait && /source/tests/docker/setup.sh' >/dev/null
  on node1 'brickctl peer probe node2 node3
    brickctl volume create data --replica 3 --start node{1,2,3}:/srv/disk1/data' >/dev/null
  on node1 'docker info --format "Docker {{.ServerVersion}} with {{.Driver}}"; echo "Compose $(</etc/compose-version)"
    echo "LXC $(lxc-start --version)"; systemctl --version | grep ^systemd; uname -sr; brickd --version'
  for node in "${NODES[@]}"; do
    page "$node" "$MOUNT_SECTION" 1
    prints "$node" 'findmnt --noheadings --output FSTYPE /mnt/data' fuse.brickfs
  done
}

check_directories() {
  step "a bind mount and a named volume"
  page node1 'Give a container a directory' 1
  prints node2 "$(block docker.md 'Give a container a directory' 2)" $'notes\nhello'
  prints node3 'docker run --rm --mount source=notes,target=/data busybox ls -A /data' ''
  # The local volume that this has left on node3 wins over a definition.
  prints node3 'docker run --rm --mount source=notes,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/mnt/data/notes \
    busybox ls -A /data' ''
  on node2 'docker volume rm notes' >/dev/null
  prints node3 'cat /mnt/data/notes/note' hello
}

check_sqlite() {
  step "SQLite in WAL mode admits the containers of one node"
  local run='docker run --rm --init --mount type=bind,source=/mnt/data/notes,target=/data'
  on node1 "$run --detach --interactive --name holder busybox sqlite3 -cmd 'PRAGMA journal_mode=WAL' \
    -cmd 'CREATE TABLE t AS SELECT 1 AS n' -cmd '.shell touch /data/ready' /data/db" >/dev/null
  eventually "the database is open" on node1 'test -e /mnt/data/notes/ready'
  prints node1 "$run busybox sqlite3 /data/db 'INSERT INTO t VALUES (2); SELECT sum(n) FROM t'" 3
  refused node2 "$run busybox sqlite3 /data/db 'SELECT sum(n) FROM t'" 'database is locked'
  on node1 'docker stop holder' >/dev/null
  prints node2 "$run busybox sqlite3 -cmd '.timeout 60000' /data/db 'SELECT sum(n) FROM t'" 3
}

check_compose() {
  step "Compose"
  block docker.md Compose 1 >"$SITE/compose.yaml"
  on node1 'cp /site/compose.yaml .'
  page node1 Compose 2
  CLOCK=$(clock_on node1)
  writes node2 "$CLOCK"
}

check_missing_mount() {
  local started
  step "no container starts while the volume is unmounted"
  started=$(started_at node1 "$CLOCK")
  on node1 'umount /mnt/data'
  writes node2 "$CLOCK"
  refused node1 'docker run --rm -v /mnt/data/notes:/data busybox true' 'mkdir /mnt/data/notes: operation not permitted'
  refused node1 'docker run --rm --mount type=bind,source=/mnt/data/notes,target=/data busybox true' 'path does not exist'
  refused node1 "$(block docker.md 'Give a container a directory' 2)" 'failed to mount local volume.*no such file'
  refused node1 'echo "services: {short: {image: busybox, volumes: [/mnt/data/notes:/data]}}" |
    docker compose --project-name short --file - run --rm short true' 'mkdir /mnt/data/notes: operation not permitted'
  [ "$(started_at node1 "$CLOCK")" = "$started" ] || fail "the container did not survive the unmount"
  refused node1 "docker restart $CLOCK" 'failed to mount local volume.*no such file'
  no_clock_on node1
  nothing_below_mount node1

  # Docker does start a container on the mount point itself, and below a mount point that is not immutable.
  prints node1 'docker run --rm -v /mnt/data:/data busybox ls -A /data' ''
  on node1 'chattr -i /mnt/data; docker run --rm -v /mnt/data/notes:/data busybox touch /data/lost
    rm /mnt/data/notes/lost; rmdir /mnt/data/notes; chattr +i /mnt/data'

  on node1 "systemctl start /mnt/data; docker start $CLOCK" >/dev/null
  writes node2 "$CLOCK"
}

# Of the mount's two processes, the main process has the lower ID and the serving process the higher.
check_restarts() {
  local started
  step "a container runs on through a restart of brickd, the death of another node and an upgrade of the mount"
  started=$(started_at node1 "$CLOCK")
  on node1 'systemctl restart brickd'
  writes node2 "$CLOCK"
  healthy
  remove_machine node3
  writes node2 "$CLOCK"
  power_on node3
  healthy
  on node1 'brickfs --upgrade /mnt/data'
  writes node2 "$CLOCK"
  [ "$(started_at node1 "$CLOCK")" = "$started" ] || fail "the container has restarted"

  step "the restart policy recovers from the death of the serving process"
  on node1 'pids=($(</sys/fs/cgroup/system.slice/mnt-data.mount/cgroup.procs)); [ ${#pids[@]} = 2 ]
    kill -KILL $(printf "%s\n" ${pids[@]} | sort -n | tail -1)'
  eventually "Docker restarts the container" on node1 "docker inspect --format '{{.RestartCount}}' $CLOCK | grep -vx 0"
  writes node2 "$CLOCK"
  on node1 "docker logs $CLOCK 2>&1 | grep 'Input/output error'" >/dev/null

  step "systemd replaces a dead mount, and the container follows"
  on node1 'kill -KILL $(sort -n /sys/fs/cgroup/system.slice/mnt-data.mount/cgroup.procs | head -1)'
  eventually "the container fails" on node1 "docker logs $CLOCK 2>&1 | grep 'not connected'"
  page node1 'When BrickFS restarts' 1
  writes node2 "$CLOCK"
  nothing_below_mount node1
}

# Shuts all nodes down and boots node1 alone, so that its mount has to wait.
boot_node1_first() {
  SHUTDOWN_TIME=$EPOCHREALTIME
  power_off node1
  power_off node2 node3
  power_on node1
  eventually "the mount waits" on node1 "journalctl --identifier brickfs --since @$SHUTDOWN_TIME --grep '/mnt/data: .*waiting'"
}

boot_the_others() {
  power_on node2 node3
  on_all 'systemctl is-system-running --wait; mountpoint /mnt/data' >/dev/null
  healthy
}

check_boot() {
  local option
  step "Docker and LXC wait for the volume at boot"
  option=$(block containers.md 'Start containers at boot' 1 | grep -o 'x-systemd[^, ]*lxc.service')
  on node1 "sed -i '/ brickfs /s/ 0 0\$/,$option&/' /etc/fstab; systemctl daemon-reload
    mkdir -p /mnt/data/www /var/lib/lxc/www
    cat /source/tests/docker/lxc.conf /usr/local/share/brickfs/lxc/subdirectory.conf >/var/lib/lxc/www/config
    systemctl --quiet enable --now lxc"
  writes node2 www /mnt/data/www/log
  boot_node1_first
  prints node1 'systemctl list-jobs --no-legend docker.service lxc.service | grep -c waiting' 2
  boot_the_others
  writes node2 "$CLOCK"
  writes node2 www /mnt/data/www/log
  nothing_below_mount node1
  prints node1 "journalctl --since @$SHUTDOWN_TIME --output cat --identifier systemd |
    grep -oE '^(Stopped docker.service|Unmounting mnt-data.mount)'" $'Stopped docker.service\nUnmounting mnt-data.mount'

  step "without the ordering, the containers stay stopped after a boot"
  on node1 "mv /etc/systemd/system/docker.service.d/brickfs.conf .; sed -i 's/,$option//' /etc/fstab"
  boot_node1_first
  eventually "Docker and LXC have started" prints node1 'systemctl is-active docker lxc' $'active\nactive'
  boot_the_others
  on node1 "docker inspect --format '{{.State.Status}}: {{.State.Error}}' $CLOCK | grep '^exited: .*no such file'" >/dev/null
  prints node1 'lxc-info --name www --state --no-humanize' STOPPED
  nothing_below_mount node1
  on node1 'mv brickfs.conf /etc/systemd/system/docker.service.d/; systemctl daemon-reload'

  step "Docker does not start if the mount fails"
  on node1 'systemctl stop /mnt/data; brickctl volume stop data -y' >/dev/null
  refused node1 'systemctl start docker' 'dependency job'
  on node1 'brickctl volume start data; systemctl start docker' >/dev/null
  writes node1 "$CLOCK"
  healthy
}

cut_from_managers() {
  on "$1" 'nft "add table ip partition; add chain ip partition out { type filter hook output priority 0; }
    add rule ip partition out tcp dport 2377 drop"'
}
restore_managers() { on "$1" 'nft delete table ip partition'; }
swarm_sees() { eventually "$1 is $2" prints node1 "docker node inspect --format '{{.Status.State}}' $1" "$2"; }

# moved_to NODE: waits until the service runs and writes there, and sets CLOCK.
moved_to() {
  eventually "the service runs on $1" clock_on "$1"
  CLOCK=$(clock_on "$1")
  writes node1 "$CLOCK"
}

# finds_its_file NODE TEXT: inside the container, the file continues this text.
finds_its_file() {
  [[ $(on "$1" "docker exec $CLOCK cat /data/log") = "$2"$'\n'* ]] || fail "the service has lost its file on $1"
}

# node1 is the manager and runs no service, so each move has only one possible target.
check_swarm() {
  local join deploy old earlier
  step "Swarm moves a service off a drained node"
  on node1 'docker swarm init --advertise-addr 10.77.0.1 --availability drain' >/dev/null
  join="docker swarm join --token $(on node1 'docker swarm join-token --quiet worker') 10.77.0.1:2377"
  on node2 "$join" >/dev/null
  # There is no registry to ask for the image's digest.
  deploy=$(block docker.md Swarm 1 | sed 's/stack deploy/& --resolve-image never/')
  earlier=$(on node1 "cat $LOG")
  on node1 "$deploy"
  moved_to node2
  finds_its_file node2 "$earlier"
  on node3 "$join" >/dev/null
  earlier=$(on node1 "cat $LOG")
  page node1 Swarm 2 >/dev/null
  moved_to node3
  finds_its_file node3 "$earlier"
  eventually "the old container stops" no_clock_on node2
  on node1 'docker node update --availability active node2' >/dev/null

  step "two copies write while a node cannot reach the managers"
  old=$CLOCK
  cut_from_managers node3
  moved_to node2
  writes node1 "$old"
  restore_managers node3
  swarm_sees node3 ready
  eventually "the old container stops" no_clock_on node3

  step "a node that was cut off from everything writes again when it returns, in spite of flock"
  old=$CLOCK
  on node2 "docker run --detach --init --name locker --mount type=bind,source=/mnt/data/notes,target=/data busybox \
    sh -c 'exec 3>/data/lock >>/data/log; flock 3 && while echo locker runs; do sleep 1; done'" >/dev/null
  writes node1 locker /mnt/data/notes/log
  refused node1 'flock --nonblock --verbose /mnt/data/notes/lock true' 'failed to get lock'
  # Swarm must not stop the old container before its writes have been seen.
  cut_from_managers node2
  unplug node2
  moved_to node3
  on node1 'flock /mnt/data/notes/lock true'
  plug_in node2
  writes node1 "$old"
  writes node1 locker /mnt/data/notes/log
  restore_managers node2
  swarm_sees node2 ready
  eventually "the old container stops" no_clock_on node2
  on node2 'docker rm --force locker' >/dev/null
  healthy

  step "a pinned service waits for its node, and moves when the constraint changes"
  block docker.md 'Two copies can run at once' 1 >"$SITE/pin.yaml"
  deploy=$(grep 'stack deploy' <<<"$deploy")
  on node1 "sed -i '/^  clock:/r /site/pin.yaml' compose.yaml; $deploy"
  writes node1 "$CLOCK"
  earlier=$(on node1 "cat $LOG")
  remove_machine node3
  eventually "Swarm finds no node" on node1 'docker service ps --no-trunc --filter desired-state=running clock_clock |
    grep "no suitable node"'
  no_clock_on node2
  on node1 "sed -i s/node3/node2/ compose.yaml; $deploy"
  moved_to node2
  finds_its_file node2 "$earlier"
}

set_up
check_directories
check_sqlite
check_compose
check_missing_mount
check_restarts
check_boot
check_swarm
[ "$(sort -u "$SITE/docker.md.used" | wc -l)" = $(($(grep -c '^ *```' "$PROJECT/docs/docker.md") / 2)) ] ||
  fail "docs/docker.md has a code block that this test does not use"
step "passed"

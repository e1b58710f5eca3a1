#!/bin/bash
# Runs the shipped image and manifests under a real kubelet. 'make kubernetes-test' starts this as root:
#   run.sh PROGRAMS TOOLS IMAGE_ARCHIVE LOGS
# Exit codes: 0 passed, 1 failed, 2 could not test.
#
# A kubelet rewrites sysctls and takes over cgroups. So everything runs in new mount, network, PID, IPC, UTS and cgroup
# namespaces, with an empty environment and no route out, and in new children of the caller's cgroups. confine.sh does the
# rest. A pod's hostNetwork and hostPID mean these namespaces, not the machine's.
HERE=$(dirname "$(realpath "$0")")

fail() { echo "FAILED: $*"; exit 1; }
cannot_test() { echo "COULD NOT TEST: $*"; exit 2; }
namespaces() { readlink /proc/self/ns/{mnt,net,pid,ipc,uts,cgroup}; }

# within SECONDS COMMAND...: repeats a command until it succeeds.
within() {
  local end=$((SECONDS + $1))
  shift
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || return 1
    sleep .5
  done
}

if [ "$1" = --inside ]; then
  must() { "$@" >"$WORK/last.log" 2>&1 || cannot_test "$*: $(tail -3 "$WORK/last.log")"; }
  . "$HERE/confine.sh" && . "$HERE/cluster.sh" && . "$HERE/scenario.sh"
  exit
fi

[ $# = 4 ] || cannot_test "usage: run.sh PROGRAMS TOOLS IMAGE_ARCHIVE LOGS"
tools=$(realpath "$2") archive=$(realpath "$3") logs=$4
PATH="$(realpath "$1"):$(echo "$tools"/debian/{usr/,}{s,}bin | tr ' ' :):/usr/sbin:/usr/bin:/sbin:/bin"
PATH="$tools/bin:$PATH"
for program in brickd brickctl etcd kube-{apiserver,controller-manager,scheduler} kubelet kubectl grpcurl containerd ctr runc \
  busybox openssl ip pgrep; do
  command -v $program >/dev/null || cannot_test "$program is missing"
done
[ -e /sys/fs/cgroup/memory/tasks ] || cannot_test "this script can confine the kubelet only on machines with cgroup v1"

sysctls() { find /proc/sys/{vm,kernel,fs} -type f -perm -644 ! -name ns_last_pid -exec grep -Hs '' {} + | sort; }
remove_cgroup() { find "$1" -depth -type d -exec rmdir {} +; }
clean_up() {
  [ -z "$child" ] || { kill -KILL "$child"; wait "$child"; } 2>/dev/null
  for cgroup in "${cgroups[@]}"; do within 20 remove_cgroup "$cgroup" || echo "cannot remove $cgroup"; done
  mkdir -p "$logs" && cp "$WORK"/*.log "$logs" && echo "The logs are in $logs."
  rm -rf --one-file-system "$WORK"
}
WORK=$(mktemp -d) || cannot_test "no temporary directory"
cgroups=() child=
trap clean_up EXIT
trap 'exit 2' INT TERM HUP
sysctls >"$WORK/sysctls"

while IFS=: read -r _ name path; do
  name=${name#name=}
  parent=/sys/fs/cgroup/${name:-unified}${path%/}
  cgroup=$parent/brickfs-kubelet-$$
  mkdir "$cgroup" || cannot_test "cannot make a cgroup"
  cgroups+=("$cgroup")
  [ "$name" != cpuset ] || for file in cpus mems; do cat "$parent/cpuset.$file" >"$cgroup/cpuset.$file"; done
done </proc/self/cgroup
(
  for cgroup in "${cgroups[@]}"; do echo $BASHPID >"$cgroup/cgroup.procs" || cannot_test "cannot enter $cgroup"; done
  exec env -i PATH="$PATH" LC_ALL=C HOME=/run/home WORK="$WORK" OUTSIDE="$(namespaces)" ARCHIVE="$archive" \
    unshare --mount --net --pid --ipc --uts --cgroup --kill-child --mount-proc --propagation private \
    bash "$HERE/run.sh" --inside
) &
child=$!
wait $child
status=$? child=
sysctls | diff "$WORK/sysctls" - || cannot_test "a sysctl of the machine has changed meanwhile"
exit $status

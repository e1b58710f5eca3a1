# Part of run.sh. Installs the driver, and lets pods share a claim while its parts are killed.
# The standard sidecars are not packaged, so their containers never start, and this script makes their calls.

MIB=$((1 << 20))
MOUNT=/var/lib/kubelet/plugins/data.csi.brickfs/mount

save_logs() {
  for log in /var/log/pods/*/*/*.log; do cat "$log" >>"$WORK/pod-$(basename "${log%/*}").log"; done
  kubectl get pods,events --all-namespaces >"$WORK/objects.log" 2>&1
}
trap save_logs EXIT

# expect DESCRIPTION COMMAND...: the command must succeed at once. With eventually, it has two minutes.
expect() {
  "${@:2}" >"$WORK/last.log" 2>&1 || fail "$1: $(tail -5 "$WORK/last.log")"
  echo "ok: $1 (after $SECONDS s)"
}
eventually() {
  within 120 "${@:2}" && echo "ok: $1 (after $SECONDS s)" || expect "$@"
}

driver() { kubectl --namespace brickfs-data "$@"; }
inside() { timeout 60 kubectl exec "$1" -- busybox sh -c "$2"; }
says() { "${@:2}" 2>&1 | tee /dev/stderr | grep -qi "$1"; }

# The ID of the driver's container with this name, and the process ID of its main process.
container_of() {
  driver get pod -l "app=$1" -o jsonpath="{..containerStatuses[?(@.name=='$1')].containerID}" | sed 's,.*/,,'
}
process_of() { ctr -n k8s.io task list | awk -v id="$(container_of "$1")" '$1 == id && $3 == "RUNNING" { print $2 }'; }

# controller METHOD JSON: a call on the socket in the controller's pod, whose whole path is too long for an address.
controller() (
  cd /var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/socket &&
    grpcurl -plaintext -max-time 70 -import-path "$HERE/../../proto/csi/src" -proto csi.proto -d "$2" \
      unix:csi.sock "csi.v1.Controller/$1"
)
expand() { controller ControllerExpandVolume "{\"volume_id\": \"/csi/shared\", \"capacity_range\": {\"required_bytes\": $1}}"; }

install() {
  on 1 csi manifest data --image localhost/brickfs:test --provisioner localhost/absent:1 --resizer localhost/absent:1 |
    kubectl apply -f -
}

# start_pod NAME USER READ_ONLY: its main process stays in the claim, and appends to a file there if it may.
# Only the test restarts its container.
start_pod() {
  kubectl apply -f - <<END && kubectl wait --for condition=Ready "pod/$1" --timeout 120s
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  hostNetwork: true
  restartPolicy: Always
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: $2, fsGroup: 2000}
  volumes: [{name: data, persistentVolumeClaim: {claimName: shared, readOnly: $3}}]
  containers:
    - name: $1
      image: $BUSYBOX
      workingDir: /data
      command: [busybox, sh, -c, "while sleep 0.5; do $3 || date | tee -a $1.log >/dev/null; done"]
      volumeMounts: [{name: data, mountPath: /data}, {name: data, mountPath: /sub, subPath: sub}]
END
}

# The main process of each pod still appends, and each pod reads what the other has synced, also through the subPath.
pods_work() {
  local pair writer reader text
  for pair in one:two two:one; do
    writer=${pair%:*} reader=${pair#*:} text=$RANDOM
    inside $writer "echo $text | dd of=/sub/$writer conv=fsync" &&
      inside $reader "grep -x $text /data/sub/$writer && a=\$(wc -l <$writer.log) && sleep 2 && [ \$(wc -l <$writer.log) -gt \$a ]" ||
      return 1
  done
}
fill() { inside "$1" "dd if=/dev/zero of=/data/large bs=1M count=$2 conv=fsync; status=\$?; rm /data/large; exit \$status"; }
meets_quota() { fill one "$(($1 - 8))" && says 'quota exceeded' fill two "$(($1 + 8))"; }
reports_size() {
  kubectl --server https://k1:10250 --certificate-authority /var/lib/kubelet/pki/kubelet.crt get --raw /metrics |
    awk -v size="$1" '/^kubelet_volume_stats_capacity_bytes.*"shared"/ && $2 == size { found = 1 } END { exit !found }'
}
is_replaced() { local now && now=$(process_of "$1") && [ -n "$now" ] && [ "$now" != "$2" ]; }
restarts_of() { kubectl get pod "$@" -o jsonpath='{..restartCount}'; }
kill_container() {
  ctr -n k8s.io task kill --all --signal KILL "$(kubectl get pod "$1" -o jsonpath='{.status.containerStatuses[0].containerID}' | sed 's,.*/,,')"
}
copy_in() (umask 077 && mkdir -p "$MOUNT/csi/shared/$1/db" && echo old >"$MOUNT/csi/shared/$1/db/file")
can_change() { inside "$1" "echo new >>$2/db/file && touch $2/db/new"; }
has_no_targets() { ! grep '/var/lib/kubelet/pods/.* fuse\.brickfs ' /proc/self/mounts; }

expect "a critical pod needs a quota" says 'insufficient quota' kubectl run critical --image $BUSYBOX \
  --overrides '{"spec": {"priorityClassName": "system-node-critical"}}'
expect "the manifests are accepted" install
expect "they can be applied again" install
eventually "the driver registers" says data.csi.brickfs kubectl get csinode k1 -o yaml
eventually "the controller creates a claim" controller CreateVolume "{\"name\": \"shared\", \"capacity_range\":
  {\"required_bytes\": $((16 * MIB))}, \"volume_capabilities\": [{\"mount\": {}, \"access_mode\": {\"mode\": 5}}]}"
expect "its PersistentVolume is accepted" kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: shared}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteMany]
  csi: {driver: data.csi.brickfs, volumeHandle: /csi/shared}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec:
  storageClassName: ""
  volumeName: shared
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 16Mi}}
END
expect "root copies files into the claim" copy_in early
expect "a pod starts" start_pod one 1001 false
expect "it can change them through its fsGroup" can_change one early
expect "root copies more files in" copy_in late
expect "a second pod starts" start_pod two 1002 false
expect "it can change those too" can_change two late
expect "they share the claim" pods_work
expect "all replicas have their files" ls /run/bricks/{1,2,3}/csi/shared/sub/{one,two}
expect "the files belong to the fsGroup" says '^1001:2000$' inside one 'stat -c %u:%g one.log'
expect "they meet the quota" meets_quota 16
eventually "the kubelet reports the size" reports_size $((16 * MIB))

node=$(process_of node) controller=$(process_of controller)
expect "the driver is killed" kill -KILL "$node" "$controller"
expect "the pods carry on" pods_work
eventually "the node plugin restarts" is_replaced node "$node"
expect "it serves a read-only pod" start_pod reader 1003 true
expect "that pod can read" inside reader 'cat /sub/one'
expect "it cannot write" says 'read-only file system' inside reader 'touch /data/new'
eventually "the restarted controller grows the claim" expand $((32 * MIB))
eventually "the kubelet reports the new size" reports_size $((32 * MIB))

keeper=$(process_of mount)
server=$(pgrep -P "$keeper")
expect "the mount's serving process is killed" kill -KILL "$server"
eventually "the pods carry on" pods_work
expect "the mount's container has not restarted" test "$(process_of mount)" = "$keeper"
expect "the pods meet the new quota" meets_quota 32

expect "a server is killed" kill -KILL "${SERVER[1]}"
expect "the pods carry on" pods_work
eventually "the controller grows the claim without it" expand $((48 * MIB))
start_server 1
eventually "the server returns and is healed" on 1 volume status data --check
expect "the pods carry on" pods_work
expect "they meet the new quota" meets_quota 48

expect "no pod has restarted so far" says '^0 0 0$' restarts_of one two reader
expect "the whole mount container is killed" ctr -n k8s.io task kill --all --signal KILL "$(container_of mount)"
eventually "the pods get errors" says 'not connected' inside reader 'touch /data/new; cat /sub/one'
expect "one of their containers ends at once" kill_container one
eventually "the volume is mounted again" test -d $MOUNT/csi/shared
eventually "the restarted container has its claim and its subPath" inside one 'cat /data/sub/two /sub/two'
for pod in two reader; do expect "the container of pod $pod ends later" kill_container $pod; done
eventually "the pods work again" pods_work
eventually "the read-only pod can read again" inside reader 'cat /sub/one'
expect "it still cannot write" says 'read-only file system' inside reader 'touch /data/new'
expect "the pods can be deleted" kubectl delete pod one two reader --timeout 120s
expect "a new pod starts" start_pod one 1001 false
expect "it finds the files, and locks one away" inside one 'cat /sub/two && chmod 0 one.log && mkdir -p a/b && chmod 0 a'
expect "it is deleted" kubectl delete pod one --timeout 120s
eventually "no bind mount is left" has_no_targets
expect "the controller deletes the claim" controller DeleteVolume '{"volume_id": "/csi/shared"}'
expect "its files are gone" test -d $MOUNT/csi -a ! -e $MOUNT/csi/shared
eventually "its quota is gone" says 'has no quotas' on 1 volume quota data list
echo "PASSED with $(kubelet --version) in $SECONDS s"

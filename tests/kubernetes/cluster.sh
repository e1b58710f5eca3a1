# Part of run.sh. Starts three BrickFS servers with the replicated volume 'data', and a Kubernetes cluster of one node.

# start NAME COMMAND...: runs a command in the background, with a log.
start() {
  local name=$1
  shift
  "$@" >>"$WORK/$name.log" 2>&1 &
}

# on SERVER ARGUMENT...: runs brickctl on a server.
on() { timeout 50 brickctl --socket "/run/n$1.sock" "${@:2}"; }

start_server() {
  start "n$1" brickd --state "/run/n$1" --socket "/run/n$1.sock" --node-name "n$1" --listen "127.0.0.1:3210$1" \
    --metrics none --poll off --nice 0
  SERVER[$1]=$!
  disown
  within 20 on "$1" peer list || cannot_test "server $1 does not start"
}

for server in 1 2 3; do
  start_server $server
  [ $server = 1 ] || on 1 peer token 2>/dev/null | must on $server peer join --token - || exit 2
done
must on 1 volume create data --force --replica 3 n1:/run/bricks/1 n2:/run/bricks/2 n3:/run/bricks/3
must on 1 volume start data

# The image of the applications, and of every pod's sandbox.
BUSYBOX=localhost/busybox:test
printf '#!/usr/bin/busybox sh\nexec busybox sleep 1000000\n' >/run/tmp/pause
must "$HERE/../../deploy/kubernetes/image.sh" $BUSYBOX /run/busybox.tar /run/tmp/pause "$(command -v busybox)"

echo '{"cniVersion": "0.3.1", "name": "none", "type": "loopback"}' >/run/cni/none.conf
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$BUSYBOX"
restrict_oom_score_adj = true
disable_apparmor = true
cni.conf_dir = "/run/cni"
END
start containerd containerd --config containerd.toml
within 30 ctr version || cannot_test "containerd: $(tail -1 containerd.log)"
for archive in /run/busybox.tar "$ARCHIVE"; do must ctr -n k8s.io images import "$archive"; done

must openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=k1 -addext subjectAltName=IP:127.0.0.1
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >tokens.csv
export KUBECONFIG=$WORK/kubeconfig
cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
users: [{name: test, user: {token: "$token"}}]
clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", certificate-authority: "$WORK/cert.pem"}}]
END
# As on GKE, critical pods need a quota.
cat >admission.yaml <<END
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ResourceQuota
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ResourceQuotaConfiguration
      limitedResources:
        - resource: pods
          matchScopes: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]
END
start etcd etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 192.0.2.1 \
  --tls-cert-file cert.pem --tls-private-key-file key.pem --token-auth-file tokens.csv --authorization-mode RBAC \
  --allow-privileged --service-account-key-file key.pem --service-account-signing-key-file key.pem \
  --service-account-issuer https://127.0.0.1:6443 --service-cluster-ip-range 192.0.2.128/25 \
  --kubelet-preferred-address-types Hostname --admission-control-config-file "$WORK/admission.yaml"
within 120 kubectl get --raw /readyz || cannot_test "the API server: $(tail -1 apiserver.log)"
start controllers kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
  --root-ca-file cert.pem --flex-volume-plugin-dir /run/flex
start scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0

cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: 127.0.0.1
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
protectKernelDefaults: true
oomScoreAdj: $(cat /proc/self/oom_score_adj)
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
makeIPTablesUtilChains: false
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100
volumePluginDir: /run/flex
volumeStatsAggPeriod: 5s
END
start kubelet kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip 192.0.2.1
within 120 kubectl wait --for condition=Ready node/k1 --timeout 5s || cannot_test "the kubelet: $(tail -1 kubelet.log)"
within 60 kubectl get serviceaccount default || cannot_test "the controllers: $(tail -1 controllers.log)"

# The BrickFS driver on each node, from 'brickctl csi manifest'. Its Secret contains a private key.
---
apiVersion: v1
kind: Namespace
metadata:
  name: ${NAME}
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
# GKE admits pods of these priority classes only to a namespace that has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata: {name: critical-pods, namespace: ${NAME}}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: ${DRIVER}}
spec:
  attachRequired: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
---
apiVersion: v1
kind: Secret
metadata: {name: mount, namespace: ${NAME}}
stringData:
  bundle: ${BUNDLE}
---
# Running containers lose their claims when this pod ends. So it is never replaced automatically, and has no memory limit.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: mount, namespace: ${NAME}}
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: mount}
  template:
    metadata:
      labels: {app: mount}
    spec:
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      automountServiceAccountToken: false
      hostNetwork: true
      # brickfs must see the signals of programs that wait for it, or they cannot be killed.
      hostPID: true
      containers:
        - name: mount
          image: ${IMAGE}
          command: [brickctl, csi, mount, ${VOLUME}, --mount, /plugin/mount, --credentials, /secret/bundle]
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: plugin, mountPath: /plugin, mountPropagation: Bidirectional}
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - {name: plugin, hostPath: {path: ${PLUGIN_DIR}, type: DirectoryOrCreate}}
        - {name: secret, secret: {secretName: mount, defaultMode: 256}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node, namespace: ${NAME}}
spec:
  selector:
    matchLabels: {app: node}
  template:
    metadata:
      labels: {app: node}
    spec:
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      automountServiceAccountToken: false
      hostNetwork: true
      containers:
        - name: node
          image: ${IMAGE}
          command: [brickctl, csi, node, ${VOLUME}, --mount, /plugin/mount]
          args: [--driver, ${DRIVER}, --endpoint, ${SOCKET}, --node-id, "$(NODE)"]
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: plugin, mountPath: /plugin, mountPropagation: HostToContainer}
            - {name: pods, mountPath: ${PODS_DIR}, mountPropagation: Bidirectional}
            - {name: registry, mountPath: /registry}
      volumes:
        - {name: plugin, hostPath: {path: ${PLUGIN_DIR}, type: DirectoryOrCreate}}
        - {name: pods, hostPath: {path: ${PODS_DIR}, type: Directory}}
        - {name: registry, hostPath: {path: ${REGISTRY_DIR}, type: Directory}}

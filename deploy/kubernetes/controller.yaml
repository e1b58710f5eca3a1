---
# Dynamic provisioning: the BrickFS controller, the two standard sidecars that call it, and a StorageClass.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: ${NAME}}
provisioner: ${DRIVER}
allowVolumeExpansion: true
---
apiVersion: v1
kind: Secret
metadata: {name: controller, namespace: ${NAME}}
stringData:
  bundle: ${BUNDLE}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: ${NAME}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ${NAME}}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ${NAME}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ${NAME}}
subjects: [{kind: ServiceAccount, name: controller, namespace: ${NAME}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: controller, namespace: ${NAME}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: controller, namespace: ${NAME}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: ${NAME}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: ${NAME}}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: controller}
  template:
    metadata:
      labels: {app: controller}
    spec:
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      serviceAccountName: controller
      # It reaches the servers as its node's mount does.
      hostNetwork: true
      # Only root may connect to the socket.
      securityContext: {runAsUser: 0}
      containers:
        - name: controller
          image: ${IMAGE}
          command: [brickctl, csi, controller, ${VOLUME}, --mount, /plugin/mount, --credentials, /secret/bundle]
          args: [--driver, ${DRIVER}, --endpoint, /socket/csi.sock]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            # With these it can delete the files of any user.
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE, FOWNER]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: plugin, mountPath: /plugin, mountPropagation: HostToContainer}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: socket, mountPath: /socket}
        - name: provisioner
          image: ${PROVISIONER}
          args: [--csi-address=/socket/csi.sock, --leader-election, --timeout=70s]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /socket}]
        - name: resizer
          image: ${RESIZER}
          args: [--csi-address=/socket/csi.sock, --leader-election, --timeout=70s, --handle-volume-inuse-error=false]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /socket}]
      volumes:
        - {name: plugin, hostPath: {path: ${PLUGIN_DIR}, type: DirectoryOrCreate}}
        - {name: secret, secret: {secretName: controller, defaultMode: 256}}
        - {name: socket, emptyDir: {}}

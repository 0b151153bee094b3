# One group of three replicas, callboard-a. Do not change its size with `kubectl scale`: copy this file as group
# callboard-b, and move the cluster there (spec/guide/kubernetes.md).
apiVersion: v1
kind: Service
metadata:
  name: callboard-a
  labels: {app: callboard}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # peers and hosts must also reach unready replicas
  selector: {group: callboard-a}
  ports:
    - {name: grpc, port: 50005}
    - {name: consensus, port: 8201}
    - {name: http, port: 8080}
    - {name: metrics, port: 9090}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: callboard-a
spec:
  maxUnavailable: 1
  # Not AlwaysAllow: an unready replica may still vote, and slow replicas can all be unready together.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {group: callboard-a}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: callboard-a
spec:
  serviceName: callboard-a
  replicas: 3
  # Bootstrap needs all replicas running before any is ready. Updates still replace one pod at a time, but may start
  # while another pod is down.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {group: callboard-a}
  template:
    metadata:
      labels: {app: callboard, group: callboard-a}
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity: # losing a node with two replicas would lose the quorum
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {group: callboard-a}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway # many clusters have no zones
          labelSelector:
            matchLabels: {group: callboard-a}
      initContainers:
        # To replace a lost volume, an operator puts a ticket on the new one.
        - name: ticket
          image: callboard
          command:
            - sh
            - -c
            - test ! -e /data/ticket || { callboard replica create --data-dir /data/replica /data/ticket; rm -f /data/ticket; }
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources: &resources # request more for thousands of hosts (spec/guide/cluster.md); a CPU limit would delay renewals
            requests: {cpu: 500m, memory: 256Mi} # reserves this share of a node that busy hosts also use
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: callboard
          image: callboard
          args:
            - serve
            - --id=$(POD_NAME)
            - --initial-cluster=callboard-a-0=callboard-a-0.callboard-a:8201,callboard-a-1=callboard-a-1.callboard-a:8201,callboard-a-2=callboard-a-2.callboard-a:8201
            - --raft-listen-address=0.0.0.0:8201
            - --data-dir=/data/replica
            # Uncomment after the first host joins, so that replicas wait for a restore if all volumes are lost.
            # - --await-restore
            - --tls-enabled
            - --tls-ca-file=/tls/ca.crt
            - --tls-cert-file=/tls/tls.crt
            - --tls-key-file=/tls/tls.key
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: grpc, containerPort: 50005}
            - {name: consensus, containerPort: 8201}
            - {name: http, containerPort: 8080}
            - {name: metrics, containerPort: 9090}
          readinessProbe: # gates updates and evictions, but no traffic
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            # /readyz waits for the peers' DNS caches; hosts may use others, which commonly keep 30 s. Evictions ignore
            # minReadySeconds, and so can updates under the Parallel policy (kubernetes/kubernetes#119234).
            initialDelaySeconds: 35
            periodSeconds: 2
          livenessProbe: # fails only on unrecoverable errors
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            failureThreshold: 6
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources: *resources
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls # each pod has a key of its own, and cert-manager renews the certificate in place
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: callboard
              csi.cert-manager.io/dns-names: replica.callboard,${POD_NAME}.replica.callboard
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              csi.cert-manager.io/fs-group: "65532"
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}

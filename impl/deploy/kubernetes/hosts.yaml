# Example hosts for an application named shop. The image must contain callboard[postgres], and host.py at /app/host.py.
# The shop-database secret provides the PostgreSQL URL as DATABASE_URL.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0} # an old host leaves only when a new one has joined
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop, callboard: host}
    spec:
      terminationGracePeriodSeconds: 60 # preStop, and up to 20 s for the last turns (HostSettings.leave_timeout_ms)
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shop}
      containers:
        - name: shop
          image: registry.example/shop:1.0.0
          command: [callboard, run, --, python, /app/host.py] # reports host crashes to the cluster
          envFrom: [{configMapRef: {name: callboard}}, {secretRef: {name: shop-database}}]
          env:
            - {name: CALLBOARD_LISTEN, value: "0.0.0.0:7301"} # a fixed port, for the network policy
          ports:
            - {name: calls, containerPort: 7301}
            - {name: metrics, containerPort: 9464}
          startupProbe: # a rollout waits until the host has joined and holds a lease
            httpGet: {path: /readyz, port: metrics, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe: # not /readyz, which fails in all pods together when the replicas lose their quorum
            httpGet: {path: /healthz, port: metrics, scheme: HTTPS}
            periodSeconds: 2
          livenessProbe: # checks that the event loop is responsive
            httpGet: {path: /healthz, port: metrics, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop: {sleep: {seconds: 5}} # for a Service in front of your own ports; calls to actors need no such wait
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi} # a host deactivates idle actors to stay below this
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls # identifies the hosts of this pod in the callboard namespace shop
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: callboard
              csi.cert-manager.io/dns-names: ${POD_NAME}.shop.host.callboard,hosts.metrics
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              csi.cert-manager.io/fs-group: "65532"
        - name: tmp
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: shop}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  podSelector:
    matchLabels: {app: shop}
  policyTypes: [Ingress]
  ingress: # add your own ports
    - ports: [{port: calls}]
      from: [{podSelector: {}}] # other hosts, routers, and `callboard doctor`
    - ports: [{port: metrics}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]

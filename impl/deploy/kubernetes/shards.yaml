# A sharded service with its agent (spec/guide/agent.md). The service's image needs nothing of callboard. This one
# contains impl/examples/counter at /app, and uses a store at counter-store:7100.
# In a StatefulSet, a pod keeps its name and its address, so its shards return to it after a restart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: counter
spec:
  replicas: 3
  serviceName: counter
  podManagementPolicy: Parallel # a rolling update still replaces one pod at a time
  minReadySeconds: 5
  selector:
    matchLabels: {app: counter}
  template:
    metadata:
      labels: {app: counter, callboard: host}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      # The agent serves only its own user, so both containers have the same one.
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: counter}
      initContainers:
        - name: agent
          restartPolicy: Always # a sidecar: it is stopped only after the service has handed off its shards and exited
          image: registry.example/callboard:4.0.0
          args:
            - agent
            - --namespace=counter
            - --shards=12
            - --advertise=$(POD_NAME).counter:7000
            - --listen=127.0.0.1:50015
            - --metrics=0.0.0.0:9464
          envFrom: [{configMapRef: {name: callboard}}]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: metrics, containerPort: 9464}
          livenessProbe: # not /healthz, which also fails while the service does not poll
            tcpSocket: {port: metrics}
            initialDelaySeconds: 30
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: counter
          image: registry.example/counter:1.0.0
          command: [python, /app/counter.py]
          env:
            - {name: CALLBOARD_AGENT, value: "http://127.0.0.1:50015"}
            - {name: LISTEN_HOST, value: "0.0.0.0"}
            - {name: PORT, value: "7000"}
            - {name: STORE_ADDRESS, value: "counter-store:7100"}
          ports:
            - {name: service, containerPort: 7000}
          # These probes ask the agent, by number, because a port's name is local to its container.
          startupProbe: # a rollout waits until the agent has joined and holds a lease
            httpGet: {path: /readyz, port: 9464, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe: # restarts a service that has stopped polling
            httpGet: {path: /healthz, port: 9464, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe: # nothing else checks the service's own port
            tcpSocket: {port: service}
            periodSeconds: 2
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 500m, memory: 64Mi}
      volumes:
        - name: tls # identifies the agent of this pod in the callboard namespace counter
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: callboard
              csi.cert-manager.io/dns-names: ${POD_NAME}.counter.host.callboard,hosts.metrics
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              csi.cert-manager.io/fs-group: "65532"
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: counter
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a pod can own shards before it is ready, and while it hands them off
  selector: {app: counter}
  ports:
    - {name: service, port: 7000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: counter
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: counter}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: counter
spec:
  podSelector:
    matchLabels: {app: counter}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7000}]
      from: [{podSelector: {}}] # the service's callers
    - ports: [{port: 9464}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]

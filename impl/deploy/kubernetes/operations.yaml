# Hourly backups, kept for a week, and a pod for running admin commands.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: callboard-backups # use storage in a different failure domain from the replicas
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: callboard-backup
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 1800
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: backup
              image: callboard
              command:
                - sh
                - -ec # old backups are deleted only after a new one has succeeded
                - |
                  callboard backup "/backups/`date -u +%Y-%m-%dT%H%M%SZ`.backup"
                  find /backups/ -maxdepth 1 -name '*.backup' -mtime +6 -delete
              envFrom: [{configMapRef: {name: callboard}}]
              securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: callboard-backups}
            - name: tls
              csi:
                driver: csi.cert-manager.io
                readOnly: true
                volumeAttributes:
                  csi.cert-manager.io/issuer-name: callboard
                  csi.cert-manager.io/dns-names: backup.operator.callboard
                  csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
                  csi.cert-manager.io/fs-group: "65532"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: callboard-operator
spec:
  replicas: 0 # scale to 1 only while needed: it mounts the backup volume, which blocks jobs on other nodes
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: callboard-operator}
  template:
    metadata:
      labels: {app: callboard-operator}
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: operator
          image: callboard
          command: [sleep, infinity]
          workingDir: /backups
          envFrom: [{configMapRef: {name: callboard}}]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: callboard-backups}
        - name: tls
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: callboard
              csi.cert-manager.io/dns-names: admin.operator.callboard
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              csi.cert-manager.io/fs-group: "65532"

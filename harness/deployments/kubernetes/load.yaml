# What the test adds to the manifests: a disposable database, and a router that calls actors.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  clusterIP: None
  selector: {app: postgres}
---
apiVersion: v1
kind: Pod
metadata:
  name: postgres
  labels: {app: postgres}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: postgres
      image: postgres:17.6
      command:
        - sh
        - -ec
        - |
          initdb --pgdata=/data/shop --username=shop --auth=trust
          echo 'host all all all trust' >> /data/shop/pg_hba.conf
          exec postgres -D /data/shop -h '*' -k ''
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
---
apiVersion: v1
kind: Secret
metadata:
  name: shop-database
stringData: {DATABASE_URL: "postgresql://shop@postgres/postgres"}
---
apiVersion: v1
kind: Pod
metadata:
  name: caller
spec:
  restartPolicy: Never # a restart would lose the history
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: caller
      image: callboard
      command: [python, /app/caller.py]
      envFrom: [{configMapRef: {name: callboard}}]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
        - {name: programs, mountPath: /app}
  volumes:
    - {name: programs, configMap: {name: programs}}
    - name: tls
      csi:
        driver: csi.cert-manager.io
        readOnly: true
        volumeAttributes:
          csi.cert-manager.io/issuer-name: callboard
          csi.cert-manager.io/dns-names: caller.shop.client.callboard
          csi.cert-manager.io/key-usages: digital signature,key encipherment,client auth
          csi.cert-manager.io/fs-group: "65532"

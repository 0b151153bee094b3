# Three replicas with certificates, backups and monitoring: kubectl apply -k . (spec/guide/kubernetes.md)
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - authority.yaml
  - replicas.yaml
  - network.yaml
  - operations.yaml
  - monitoring.yaml # remove if you do not use the Prometheus operator
images:
  - name: callboard
    newName: registry.example/callboard
    newTag: 4.0.0 # use a new tag for each build, since nodes cache images
configMapGenerator:
  - name: callboard # environment for hosts, backup jobs and operators
    options: {disableNameSuffixHash: true}
    literals:
      - CALLBOARD_ADDRESS=callboard-a-0.callboard-a:50005,callboard-a-1.callboard-a:50005,callboard-a-2.callboard-a:50005
      - CALLBOARD_TLS_CA_FILE=/tls/ca.crt
      - CALLBOARD_TLS_CERT_FILE=/tls/tls.crt
      - CALLBOARD_TLS_KEY_FILE=/tls/tls.key

# Lets the Prometheus operator scrape replicas and hosts, under the job names that the alerts expect. The alerts come
# from prometheus-rule.sh. Add the labels by which your Prometheus selects monitors and rules.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: callboard-prometheus
spec:
  dnsNames: [prometheus.monitoring.client.callboard] # read access; metrics ports return 403 without a certificate
  usages: [digital signature, key encipherment, server auth, client auth]
  secretName: callboard-prometheus
  issuerRef: {name: callboard}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: callboard
spec:
  selector:
    matchLabels: {app: callboard}
  endpoints:
    - port: metrics
      scheme: https
      interval: 15s
      tlsConfig:
        serverName: replica.callboard
        ca: {secret: {name: callboard-prometheus, key: ca.crt}}
        cert: {secret: {name: callboard-prometheus, key: tls.crt}}
        keySecret: {name: callboard-prometheus, key: tls.key}
      honorLabels: true # keep callboard's `namespace` label instead of the Kubernetes one
      relabelings:
        - {targetLabel: job, replacement: callboard}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: callboard-hosts
spec:
  selector:
    matchLabels: {callboard: host}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      interval: 15s
      tlsConfig:
        serverName: hosts.metrics # an additional name in every host certificate
        ca: {secret: {name: callboard-prometheus, key: ca.crt}}
        cert: {secret: {name: callboard-prometheus, key: tls.crt}}
        keySecret: {name: callboard-prometheus, key: tls.key}
      honorLabels: true
      relabelings:
        - {targetLabel: job, replacement: callboard-hosts}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}

# Ingress rules for the replicas. Kubelet probes and `kubectl port-forward` need no rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: callboard
spec:
  podSelector:
    matchLabels: {app: callboard}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: consensus}]
      from: [{podSelector: {matchLabels: {app: callboard}}}]
    - ports: [{port: grpc}]
      from: [{podSelector: {}}] # hosts, routers and operators in this namespace
    - ports: [{port: metrics}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]

# The cluster's CA, managed by cert-manager. Anyone who can create pods or certificates in this Kubernetes namespace can
# become a callboard operator.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: callboard-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: callboard-authority
spec:
  isCA: true
  commonName: callboard authority
  duration: 87600h
  privateKey: {algorithm: ECDSA, rotationPolicy: Never} # after a key rotation, renewed pods would reject all others
  secretName: callboard-authority
  issuerRef: {name: callboard-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: callboard
spec:
  ca: {secretName: callboard-authority}

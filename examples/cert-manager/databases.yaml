# Certificates for the releases pg and mysql in the namespace default. The issuer must provide ca.crt, as a CA issuer does.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: pg-tls
spec:
  secretName: pg-tls
  issuerRef: {name: databases}
  commonName: pg
  dnsNames: [pg, pg.default.svc, pg-read, pg-read.default.svc]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: mysql-tls
spec:
  secretName: mysql-tls
  issuerRef: {name: databases}
  commonName: mysql-source
  dnsNames:
  # The servers verify the first two names when they connect to each other.
  - mysql-source
  - "*.mysql-peers.default.svc"
  - mysql-source.default.svc
  - mysql-replica
  - mysql-replica.default.svc

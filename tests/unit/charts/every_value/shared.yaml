# Each YAML document is one test case. Together they set every value that is not below `operator`, `cluster` or `csi` to
# something other than its default, and those values of a part that need one of them.
image: {registry: own.example.com, repository: team/product, tag: "9.8.7", pullPolicy: Always, architecture: arm64}
imagePullSecrets: [{name: pull-secret}]
priorityClassQuota: always
networkPolicy:
  operatorNamespace: operators
  restFrom: [{ipBlock: {cidr: 198.51.100.0/24}}]
  dashboardFrom: [{ipBlock: {cidr: 198.51.100.0/24}}]
  clientsFrom: [{ipBlock: {cidr: 198.51.100.0/24}}]
  metricsFrom: [{podSelector: {matchLabels: {app: scraper}}}]
metrics:
  podMonitor: {enabled: true, interval: 31s, labels: {release: prometheus}}
csi:
  snapshots:
    metadata:
      enabled: true
      tlsSecret: own-tls
      caCert: own certificate
      clientsFrom: [{namespaceSelector: {matchLabels: {team: backup}}}]
---
image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
imageRegistry: mirror.example.com
deletionProtection: {enabled: false}
networkPolicy: {enabled: false}
---
cluster: {enabled: false}
csi: {enabled: false}
metrics:
  prometheusRule:
    enabled: true
    labels: {release: prometheus}
    runbookUrl: https://wiki.example.com/runbooks
    overrides: {CurveDiskSlow: {for: 1h}}
  grafanaDashboards: {enabled: true, labels: {team: storage}, annotations: {grafana_folder: Curve}}

# Each YAML document is one test case. Together they set every value of the chart to something other than its default.
# A value that would hide the effect of other values is set in a later document.
global: {imagePullSecrets: [{name: pull-secret}]}
image: {registry: own.example.com, repository: team/product, tag: "9.8.7", pullPolicy: Always}
daemonImage: daemons.example.com/daemons:3
crds: {enabled: false}
replicas: 3
extraEnv: [{name: AWS_ROLE_ARN, value: role}]
extraVolumes: [{name: identity, secret: {secretName: identity}}]
extraVolumeMounts: [{name: identity, mountPath: /identity}]
watchNamespaces: [another-team]
priorityClassQuota: always
logLevel: debug
resources: {requests: {cpu: 51m, memory: 129Mi}, limits: {memory: 513Mi}}
nodeSelector: {for: operator}
tolerations: [{key: operator-taint, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
      - matchExpressions: [{key: rank, operator: In, values: [first]}]
priorityClassName: operator-class
podAnnotations: {example.com/note: annotated}
podLabels: {example.com/mark: labelled}
extraArgs: ["--identity=someone"]
serviceAccount: {name: made-by-hand, annotations: {example.com/role: given}}
networkPolicy: {enabled: true, metricsFrom: [{podSelector: {matchLabels: {app: scraper}}}]}
metrics:
  port: 18080
  podMonitor: {enabled: true, interval: 31s, labels: {release: prometheus}}
---
global: {imageRegistry: global.example.com}
crds: {enabled: false}
currentNamespaceOnly: false
serviceAccount: {create: false}
rbac: {create: false}
deletionProtection: {enabled: false}
---
global:
  curveImage:
    registry: shared.example.com
    repository: team/shared
    tag: "7.6.5"
    digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
crds: {enabled: false}
metrics:
  serviceMonitor: {enabled: true, interval: 32s, labels: {release: older}}
---
crds: {enabled: false}
image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
---
snapshotSchedules: {enabled: false}
---
crds: {enabled: false}
metrics:
  prometheusRule:
    enabled: true
    labels: {release: prometheus}
    runbookUrl: https://wiki.example.com/runbooks
    overrides: {CurveDiskSlow: {for: 1h}}
  grafanaDashboards: {enabled: true, labels: {team: storage}, annotations: {grafana_folder: Curve}}

# Each YAML document is one test case. Together they set every value below `operator` to something other than its default.
# A value that would hide the effect of other values is set in a later document.
replicas: 3
extraEnv: [{name: AWS_ROLE_ARN, value: role}]
extraVolumes: [{name: identity, secret: {secretName: identity}}]
extraVolumeMounts: [{name: identity, mountPath: /identity}]
watchNamespaces: [another-team]
logLevel: debug
httpPort: 18080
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
serviceAccount: {name: made-by-hand, annotations: {example.com/role: given}}
---
serviceAccount: {create: false}
rbac: {create: false}
upgradeCrds: false
---
snapshotSchedules: {enabled: false}

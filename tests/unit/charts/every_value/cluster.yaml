# Each YAML document is one test case. Together they set every value below `cluster` to something other than its default.
# A value that would hide the effect of other values is set in a later document.
name: second
spec:
  storage:
    nodes: [{name: n0}, {name: n1}, {name: n2}]
    directories: [{path: /srv/disk, size: 77Gi}]
  dashboard: {enabled: true, actions: {enabled: true}}
  snapShotClone:
    count: 3
    bytesPerSecond: 36Mi
    restUsersSecret: rest-users
    serviceAccountName: backups-account
    resources: {requests: {cpu: 37m}}
    placement:
      nodeSelector: {for: backups}
      tolerations: [{key: backups, operator: Exists}]
      nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}
      priorityClassName: backups-class
  encryption: {secretName: master-keys}
  backup:
    metadata: {intervalSeconds: 600, keep: 9}
    defaultSchedule: {enabled: false, schedule: "@weekly", timeZone: Europe/Berlin, keep: 9, keepDeletedDays: 90}
    restoreFrom: {clusterId: former, at: "2027-01-31T12:00Z"}
    s3: {bucket: backups, path: team, endpoint: "https://s3.example.com", region: here, secretRef: {name: s3-keys},
         caBundle: pem, addressingStyle: virtual, proxy: "http://proxy", serverSideEncryption: "aws:kms", kmsKeyId: key, timeoutSeconds: 60}
labels: {example.com/mark: labelled}
annotations: {example.com/note: annotated}
storageClasses:
- name: other-class
  default: true
  reclaimPolicy: Retain
  volumeBindingMode: Immediate
  allowVolumeExpansion: false
  mountOptions: [noatime]
  allowedTopologies:
  - matchLabelExpressions: [{key: topology.kubernetes.io/zone, values: [zone-a]}]
  parameters: {fsType: ext4, accessibility: zone}
xfsClass: {enabled: false}
filesystem:
  name: team-files
  spec:
    encrypted: true
    quota: {size: 33Gi, files: 3000}
    objectServer:
      size: 34Gi
      maxSize: 340Gi
      resources: {requests: {cpu: 35m}}
      config: {log_level: warning}
      placement:
        nodeSelector: {for: objects}
        tolerations: [{key: objects, operator: Exists}]
        nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}
        priorityClassName: objects-class
  storageClass:
    name: other-files
    default: true
    reclaimPolicy: Retain
    volumeBindingMode: WaitForFirstConsumer
    allowVolumeExpansion: false
    mountOptions: [noexec]
    parameters: {maxFiles: "4321"}
dashboardIngress:
  host: curve.example.com
  tlsSecretName: dashboard-certificate
  className: internal
  annotations: {cert-manager.io/cluster-issuer: company}
---
filesystem:
  storageClass: {enabled: false}
  spec:
    s3: {bucket: files, path: team, endpoint: "https://s3.example.com", region: here, secretRef: {name: s3-keys},
         caBundle: pem, addressingStyle: virtual, proxy: "http://proxy", serverSideEncryption: "aws:kms", kmsKeyId: key, timeoutSeconds: 60}
---
filesystem:
  spec:
    objectServer: {stores: 2, pool: hdd, allocationUnit: 64Ki}
    metadataPartitions: 5
    tiering:
      afterDays: 7
      s3: {bucket: cold, path: team, endpoint: "https://s3.example.com", region: here, secretRef: {name: s3-keys},
           caBundle: pem, addressingStyle: virtual, proxy: "http://proxy", serverSideEncryption: "aws:kms", kmsKeyId: key, timeoutSeconds: 60}
---
# The other fields of spec have their cases in tests/support/cluster_edits.py.
filesystem: {enabled: false}
spec:
  etcd: {endpoints: ["https://etcd.example.com:2379"], tlsSecretName: etcd-client}
  snapShotClone: {port: 5554, httpPort: 8800, config: {key: value}}
  storage: {directories: [{percentage: 41}]}

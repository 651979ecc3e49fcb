# Every value of the chart, none as in values.yaml
name: second
spec:
  storage:
    useAllNodes: false
    nodes: [node-1, node-2, node-3]
    directories: [{path: /srv/disk, size: 77Gi}]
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
  parameters: {fsType: xfs, accessibility: zone}
filesystem:
  enabled: false
  name: team-files
  spec: {quota: {size: 33Gi}}
  storageClass:
    enabled: false
    name: other-files
    default: true
    reclaimPolicy: Retain
    volumeBindingMode: WaitForFirstConsumer
    allowVolumeExpansion: false
    mountOptions: [noexec]
    parameters: {dedicated: "true"}
driverName: other.csi.example.com
networkPolicy: {enabled: true}
monitoring:
  podMonitor: {enabled: true, interval: 31s, labels: {release: prometheus}}

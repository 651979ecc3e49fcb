# Keeps every pod that holds a secret of the whole cluster on dedicated nodes, so that root on any other node reaches only
# the storage of that node's pods. See docs/how-to/secure-a-cluster.md.
#
# A kubelet cannot give its node a label under node-restriction.kubernetes.io. The taint keeps other pods away.

# The Jobs of Helm's hooks run where the operator does.
operator:
  nodeSelector: {node-restriction.kubernetes.io/curve: storage}
  # This list replaces the default one, so it repeats its two entries.
  tolerations: &tolerations
  - {key: curve.io/dedicated, operator: Exists, effect: NoSchedule}
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
cluster:
  spec:
    # This applies to etcd, all daemons, the object servers and the dashboard. A daemon's own `placement` replaces it,
    # and must therefore repeat the label and the toleration.
    placement:
      nodeSelector: {node-restriction.kubernetes.io/curve: storage}
      tolerations:
      - {key: curve.io/dedicated, operator: Exists, effect: NoSchedule}
    storage:
      nodeSelector: {node-restriction.kubernetes.io/curve: storage}
csi:
  # The snapshot controller runs there too.
  controller:
    nodeSelector: {node-restriction.kubernetes.io/curve: storage}
    tolerations: *tolerations

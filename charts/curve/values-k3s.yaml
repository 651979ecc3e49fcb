# k3s with three or more nodes. For one node, use values-single-node.yaml instead. See docs/how-to/platforms.md.
cluster:
  spec:
    storage:
      # The images and the local-path volumes of k3s are on the same disk, so Curve takes a fixed size.
      directories:
      - {size: 20Gi}
csi:
  # Change this if k3s runs with --kubelet-arg root-dir.
  kubeletDir: /var/lib/kubelet

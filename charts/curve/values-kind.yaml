# A kind cluster with three workers, as `make kind` creates it. See docs/how-to/platforms.md.
# `kind load docker-image` puts the image on the nodes, so there is no registry.
image: {pullPolicy: Never}
cluster:
  spec:
    storage:
      # All nodes share the host's disk, so each takes a fixed size instead of half of the free space.
      directories:
      - {size: 8Gi}
  filesystem:
    spec:
      objectServer: {size: 2Gi, maxSize: 4Gi}

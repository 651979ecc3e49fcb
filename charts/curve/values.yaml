global:
  # The Curve image. It is not published, so build it and set its registry.
  curveImage:
    registry: ""
    repository: curve
    tag: ""  # Defaults to the chart's appVersion.
    digest: ""  # Pins the image, as in sha256:0123...
  # A mirror that holds all images, including etcd and the CSI sidecars.
  imageRegistry: ""
  imagePullSecrets: []

# The values of the chart curve-operator. If you disable it because another release runs the operator, also pass
# --skip-crds.
operator:
  enabled: true
  crds:
    # Leave this off. This chart installs the CRDs from its directory crds/, because they must exist before the cluster.
    enabled: false

# The values of the chart curve-cluster.
cluster:
  enabled: true

# The values of the chart curve-csi.
csi:
  enabled: true

# Helm does not upgrade the directory crds/, so a Job applies the new CRDs before each upgrade. Disable it if you apply
# them yourself.
upgradeCrds: true

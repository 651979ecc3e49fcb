# Receives the PVCs of the namespace shop from the primary site. See docs/how-to/standby-site.md.
apiVersion: operator.curve.io/v1
kind: CurveReplication
metadata:
  name: shop  # The name pairs the two sites.
  namespace: curve-system
  annotations:  # Deleting this resource deletes the points, and forgets the site's role.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  initialRole: Standby
  claims:
    namespace: shop
  intervalSeconds: 60

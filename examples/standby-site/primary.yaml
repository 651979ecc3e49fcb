# Sends the PVCs of the namespace shop to a standby site. See docs/how-to/standby-site.md.
apiVersion: operator.curve.io/v1
kind: CurveReplication
metadata:
  name: shop  # The name pairs the two sites.
  namespace: curve-system
spec:
  initialRole: Primary
  claims:
    namespace: shop
  intervalSeconds: 60

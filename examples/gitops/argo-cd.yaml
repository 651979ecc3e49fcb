# Curve as an Argo CD Application. See docs/how-to/gitops.md.
# It has no resources finalizer, so deleting the Application leaves Curve running.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: curve
  namespace: argocd
spec:
  project: default
  source:
    repoURL: https://git.example.com/curve.git
    targetRevision: main
    path: charts/curve
    helm:
      valuesObject:
        global:
          curveImage: {registry: registry.example.com}
        # These two guard only `helm uninstall`, which Argo CD never runs.
        cluster:
          deletionProtection: {enabled: false}
        csi:
          deletionProtection: {enabled: false}
          dataDir: /var/lib/curve
          # Use "never" if the cluster already has a snapshot controller.
          snapshots:
            controller: {install: always}
  destination:
    server: https://kubernetes.default.svc
    namespace: curve-system
  syncPolicy:
    automated: {selfHeal: true}
    syncOptions: [CreateNamespace=true, ServerSideApply=true]
    managedNamespaceMetadata:
      labels: {pod-security.kubernetes.io/enforce: privileged}

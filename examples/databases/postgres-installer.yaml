# The right that a namespace's administrator needs, in addition to the role admin, to install curve-postgres.
# See docs/how-to/postgresql.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: curve-postgres-installer
rules:
- apiGroups: [""]
  resources: [endpoints]
  verbs: [create, patch, delete]

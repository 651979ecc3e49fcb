# Lets the group storage-admins use `kubectl curve`. See docs/how-to/kubectl-plugin.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: kubectl-curve
rules:
- apiGroups: [""]
  resources: [events, namespaces, nodes, persistentvolumeclaims, persistentvolumes, pods]
  verbs: [get, list]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list]
- apiGroups: [operator.curve.io, snapshot.storage.k8s.io, storage.k8s.io]
  resources: ["*"]
  verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: kubectl-curve
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kubectl-curve}
subjects:
- {kind: Group, name: storage-admins}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kubectl-curve
  namespace: curve-system
rules:
- apiGroups: [""]
  resources: [pods/exec, pods/log, pods/portforward]
  verbs: [get, create]
- apiGroups: ["", apps, batch, networking.k8s.io, policy]
  resources:
    [daemonsets, deployments, jobs, networkpolicies, poddisruptionbudgets, resourcequotas, services, statefulsets]
  verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kubectl-curve
  namespace: curve-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kubectl-curve}
subjects:
- {kind: Group, name: storage-admins}

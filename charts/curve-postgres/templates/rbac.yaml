{{- $name := .Release.Name -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [endpoints, pods]
  verbs: [get, list, watch]
# Kubernetes cannot restrict creation by name.
- apiGroups: [""]
  resources: [endpoints]
  verbs: [create]
- apiGroups: [""]
  resources: [endpoints]
  verbs: [patch]
  resourceNames: [{{ $name }}, {{ $name }}-config, {{ $name }}-sync, {{ $name }}-failover]
- apiGroups: [""]
  resources: [pods]
  verbs: [patch]
  resourceNames:
  {{- range until (int .Values.members) }}
  - {{ $name }}-{{ . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}

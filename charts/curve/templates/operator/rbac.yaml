{{- if .Values.operator.enabled }}
{{- if .Values.operator.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "curve.operator.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.operator.labels" . | nindent 4 }}
  {{- with .Values.operator.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.operator.rbac.create }}
{{- $served := include "curve.operator.namespaces" . | splitList "," | compact }}
{{- $rules := `
- apiGroups: [operator.curve.io]
  resources: [curveclusters]
  verbs: [get, list, watch, patch, update]
- apiGroups: [operator.curve.io]
  resources: [curvefilesystems]
  verbs: [get, list, watch, patch, update, delete]
- apiGroups: [operator.curve.io]
  resources: [curveclusters/status, curveclusters/finalizers, curvefilesystems/status]
  verbs: [get, patch, update]
- apiGroups: [""]
  resources: [configmaps, secrets, services]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [apps]
  resources: [deployments, statefulsets]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get, list, watch, create, patch, update, delete]
# Before a daemon is restarted, a dry run and the quotas show whether its new pod would be accepted.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, create, delete]
- apiGroups: [""]
  resources: [resourcequotas]
  verbs: [list]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, delete]
- apiGroups: [""]
  resources: [events]
  verbs: [create, patch]
` }}
{{- $holder := dict "root" . "part" "operator" "account" (include "curve.operator.serviceAccount" .) }}
{{- $uniqueName := printf "%s-curve-operator" .Release.Namespace }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" $uniqueName) $holder) }}
# Cluster-scoped resources: the nodes for placing disks, and the PersistentVolumes that block the deletion of a cluster.
rules:
- apiGroups: [""]
  resources: [nodes, persistentvolumes]
  verbs: [get, list, watch]
# Issue node certificates. The operator can approve and sign only requests for its own signers.
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests]
  verbs: [get, watch]
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
  verbs: [patch]
- apiGroups: [certificates.k8s.io]
  resources: [signers]
  resourceNames: [operator.curve.io/*]
  verbs: [approve, sign]
{{- if .Values.operator.snapshotSchedules.enabled }}
# Snapshot schedules are in the namespaces of applications.
- apiGroups: [operator.curve.io]
  resources: [curvesnapshotschedules]
  verbs: [list, create, patch, delete]
# The default schedules leave out the PVCs of a standby site, and of the namespaces that have opted out.
- apiGroups: [operator.curve.io]
  resources: [curvereplications]
  verbs: [list]
- apiGroups: [operator.curve.io]
  resources: [curvesnapshotschedules/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [namespaces, persistentvolumeclaims]
  verbs: [list]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotclasses]
  verbs: [get, list]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [list, create, patch, delete]
# An expired backup is deleted through its content, which outlives the VolumeSnapshot and the namespace.
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents]
  verbs: [get, list, patch, delete]
{{- end }}
{{- if $served }}
# All namespaces share the nodes' disks, so the operator must see which disks other clusters use.
- apiGroups: [operator.curve.io]
  resources: [curveclusters]
  verbs: [list]
{{- else }}
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get, list, watch]
{{ $rules | trim }}
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" "curve-operator" "namespace" .Release.Namespace) $holder) }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, create, update, patch]
{{- if $served }}
{{ $rules | trim }}
{{- end }}
{{- range without $served .Release.Namespace }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" $uniqueName "namespace" .) $holder) }}
rules:
{{ $rules | trim }}
{{- end }}
---
# Users who can view a namespace can also view its clusters.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-curve-view
  labels:
    {{- include "curve.operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [operator.curve.io]
  resources: [curveclusters, curveclusters/status, curvefilesystems, curvefilesystems/status, curvereplications, curvesnapshotschedules]
  verbs: [get, list, watch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [get, list, watch]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshots]
  verbs: [get, list, watch]
---
# Users who can change the PVCs of a namespace can also take, schedule and delete their snapshots.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-curve-snapshots
  labels:
    {{- include "curve.operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [operator.curve.io]
  resources: [curvesnapshotschedules]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshots]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
---
# This role is for storage administrators. It is not aggregated into the built-in roles, because whoever creates a
# cluster can run any image on the disks of any node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-curve-admin
  labels: {{- include "curve.operator.labels" . | nindent 4 }}
rules:
- apiGroups: [operator.curve.io]
  resources: [curveclusters, curvefilesystems, curvereplications, curvesnapshotschedules]
  verbs: [get, list, watch, create, update, patch, delete]
# To promote, demote and drill.
- apiGroups: [operator.curve.io]
  resources: [curvereplications/status]
  verbs: [get, patch]
{{- end }}
{{- end }}

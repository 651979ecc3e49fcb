{{- if .Values.csi.enabled }}
{{- if .Values.csi.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
  {{- with .Values.csi.controller.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
# This account has no Kubernetes permissions. It exists so that volume hosts can be given a workload identity for S3.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: curve-volumehost
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
  {{- with .Values.csi.volumehost.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: curve-csi-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
{{- end }}
{{- if .Values.csi.rbac.create }}
{{- $controller := dict "root" . "part" "csi" "account" "curve-csi-controller" }}
{{- $node := dict "root" . "part" "csi" "account" "curve-csi-node" }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s-curve-csi-controller" .Release.Namespace)) $controller) }}
rules:
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, watch, update]
- apiGroups: [""]
  resources: [persistentvolumeclaims/status]
  verbs: [patch, update]
- apiGroups: [""]
  resources: [nodes, pods]
  verbs: [get, list, watch]
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch, create, update, patch]
- apiGroups: [storage.k8s.io]
  resources: [storageclasses, csinodes, volumeattributesclasses]
  verbs: [get, list, watch]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments]
  verbs: [get, list, watch, patch, update]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments/status]
  verbs: [patch]
# The controller requests its certificate from the operator.
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests]
  verbs: [create, get]
# A backup records the UID of its namespace, and a drill ends with its namespace.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
{{- if include "curve.csi.snapshots" . }}
# The provisioner puts a finalizer on a VolumeSnapshot while it restores it. The driver annotates damaged backups.
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [get, list, watch, update, patch]
{{- range list "snapshot" "groupsnapshot" }}
- apiGroups: [{{ . }}.storage.k8s.io]
  resources: [volume{{ . }}classes, volume{{ . }}contents]
  verbs: [get, list, watch]
- apiGroups: [{{ . }}.storage.k8s.io]
  resources: [volume{{ . }}contents, volume{{ . }}contents/status]
  verbs: [patch, update]
{{- end }}
{{- end }}
{{- if (include "curve.csi.snapshots" . | fromYaml).metadata }}
# The sidecar for changed-block tracking reads its audience, and checks each caller's token and permissions.
- apiGroups: [cbt.storage.k8s.io]
  resources: [snapshotmetadataservices]
  verbs: [get]
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
- apiGroups: [authorization.k8s.io]
  resources: [subjectaccessreviews]
  verbs: [create]
{{- end }}
# Delete pods with a dead mount or on a lost node, and VolumeAttachments with an outdated epoch.
- apiGroups: [""]
  resources: [pods]
  verbs: [delete]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments]
  verbs: [delete]
{{- if .Values.csi.nodeLoss.enabled }}
# Taint a lost node against new pods, and update its status.volumesInUse.
- apiGroups: [""]
  resources: [nodes, nodes/status]
  verbs: [patch]
# Mark the Job pods of a lost node as disrupted and failed.
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# Read the kubelets' heartbeats. This is not a Role in kube-node-lease, because tools that install into a single
# namespace would refuse that.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list]
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" "curve-csi-controller" "namespace" .Release.Namespace) $controller) }}
# The sidecars need this for leader election and for publishing capacity, and the driver for replications. The
# driver also reads from which former cluster new PVCs are restored, and records those restores in Leases.
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [operator.curve.io]
  resources: [curveclusters]
  resourceNames: [{{ .Values.cluster.name | quote }}]
  verbs: [get]
- apiGroups: [operator.curve.io]
  resources: [curvereplications]
  verbs: [list]
- apiGroups: [operator.curve.io]
  resources: [curvereplications/status]
  verbs: [update]
{{- if include "curve.csi.localVolumes" . }}
- apiGroups: [storage.k8s.io]
  resources: [csistoragecapacities]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [""]
  resources: [pods]
  verbs: [get]
- apiGroups: [apps]
  resources: [replicasets, deployments]
  verbs: [get]
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s-curve-csi-node" .Release.Namespace)) $node) }}
# The node plugin reads its node's zone, and requests its node's certificate.
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests]
  verbs: [create, get]
{{- if (include "curve.csi.drivers" . | fromYaml).block }}
# To identify the pod that asks for write ownership of a shared block volume.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
{{- end }}
{{- end }}
{{- end }}

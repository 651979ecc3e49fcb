{{- if .Values.csi.enabled }}
{{- $snapshots := include "curve.csi.snapshots" . | fromYaml }}
{{- if $snapshots.controller }}
{{- $controller := .Values.csi.snapshots.controller }}
{{- $name := "curve-snapshot-controller" }}
# The snapshot controller of the Kubernetes project, which serves all CSI drivers of the cluster.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  replicas: {{ $controller.replicas }}
  selector:
    matchLabels: {{- include "curve.csi.podLabels" (list . "snapshot-controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "curve.csi.podLabels" (list . "snapshot-controller") | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "curve.podCommon" (dict "root" . "part" (omit .Values.csi.controller "affinity")) | nindent 6 }}
      securityContext: {{- include "curve.nonRootPod" . | nindent 8 }}
      containers:
      - name: snapshot-controller
        image: {{ include "curve.csi.imageName" (dict "root" . "image" $controller.image) }}
        imagePullPolicy: {{ .Values.csi.sidecars.pullPolicy }}
        args:
        - --v={{ .Values.csi.sidecars.logLevel }}
        - --leader-election
        - --leader-election-namespace={{ .Release.Namespace }}
        - --retry-interval-start=100ms
        - --retry-interval-max=30s
        # The default of five requests per second would delay every snapshot.
        - --kube-api-qps=50
        - --kube-api-burst=100
        - --feature-gates=CSIVolumeGroupSnapshot={{ $snapshots.groups }}
        {{- range $controller.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        env: [{name: GOMAXPROCS, value: "1"}]
        resources: {{- toYaml $controller.resources | nindent 10 }}
        securityContext: {{- include "curve.restrictedContainer" . | nindent 10 }}
{{- if .Values.csi.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
{{- end }}
{{- if .Values.csi.rbac.create }}
{{- $holder := dict "root" . "part" "csi" "account" $name }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s-%s" .Release.Namespace $name)) $holder) }}
rules:
- apiGroups: [""]
  resources: [persistentvolumes, persistentvolumeclaims]
  verbs: [get, list, watch]
# A finalizer keeps a PVC while its snapshot is being taken.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [update]
- apiGroups: [""]
  resources: [events]
  verbs: [create, patch]
{{- range list "snapshot" "groupsnapshot" }}
- apiGroups: [{{ . }}.storage.k8s.io]
  resources: [volume{{ . }}classes]
  verbs: [get, list, watch]
- apiGroups: [{{ . }}.storage.k8s.io]
  resources: [volume{{ . }}s, volume{{ . }}contents]
  verbs: [get, list, watch, create, patch, update, delete]
- apiGroups: [{{ . }}.storage.k8s.io]
  resources: [volume{{ . }}s/status, volume{{ . }}contents/status]
  verbs: [patch, update]
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" $name "namespace" .Release.Namespace) $holder) }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, create, update]
{{- end }}
{{- end }}
{{- end }}

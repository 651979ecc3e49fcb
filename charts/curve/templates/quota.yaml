{{- $when := .Values.priorityClassQuota }}
{{- $gke := or (contains "-gke" .Capabilities.KubeVersion.Version) (.Capabilities.APIVersions.Has "networking.gke.io/v1") }}
{{- if or (eq $when "always") (and (eq $when "auto") $gke) }}
{{- $name := .Release.Name }}
{{- $namespaces := .Release.Namespace }}
{{- if .Values.operator.enabled }}
{{- $name = printf "%s-curve" .Release.Namespace }}
{{- $namespaces = include "curve.operator.namespaces" . | default .Release.Namespace }}
{{- end }}
{{- range splitList "," $namespaces }}
---
# This quota sets no limit. By naming the priority classes, it lets the operator, daemon and driver pods use them on
# GKE.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ $name }}-critical-pods
  namespace: {{ . | quote }}
  labels: {{- include "curve.cluster.labels" $ | nindent 4 }}
spec:
  scopeSelector:
    matchExpressions:
    - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical, system-node-critical]}
{{- end }}
{{- end }}

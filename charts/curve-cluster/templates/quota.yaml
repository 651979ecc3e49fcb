{{- $when := .Values.priorityClassQuota | default "auto" }}
{{- $gke := or (contains "-gke" .Capabilities.KubeVersion.Version) (.Capabilities.APIVersions.Has "networking.gke.io/v1") }}
{{- if or (eq $when "always") (and (eq $when "auto") $gke) }}
# This quota sets no limit. By naming the priority classes, it lets the daemon and driver pods use them on GKE.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Values.name }}-critical-pods
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve-cluster.labels" . | nindent 4 }}
spec:
  scopeSelector:
    matchExpressions:
    - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical, system-node-critical]}
{{- end }}

{{- if .Values.cluster.enabled }}
{{- include "curve.cluster.checkNotOnBootDisks" . }}
{{- include "curve.cluster.checkNotStoredInItself" . -}}
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: {{ .Values.cluster.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.cluster.labels" . | nindent 4 }}
    {{- with .Values.cluster.labels }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- /* The cluster has no sync wave of its own, because the CSI pods do not become healthy before it exists. */}}
  {{- $argo := dict "argocd.argoproj.io/sync-options" "Prune=false,Delete=false,SkipDryRunOnMissingResource=true" }}
  annotations: {{- toYaml (mergeOverwrite $argo (.Values.cluster.annotations | default dict)) | nindent 4 }}
spec: {{- include "curve.cluster.spec" . | nindent 2 }}
{{- end }}

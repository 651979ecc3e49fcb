{{- if .Values.operator.enabled }}
{{- $settings := .Values.metrics.grafanaDashboards }}
{{- if $settings.enabled }}
{{- range $path, $_ := .Files.Glob "monitoring/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: grafana-{{ base $path | trimSuffix ".json" }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "curve.operator.labels" $ | nindent 4 }}
    {{- mergeOverwrite (dict "grafana_dashboard" "1") ($settings.labels | default dict) | toYaml | nindent 4 }}
  {{- with $settings.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{ base $path }}: {{ $.Files.Get $path | fromJson | toJson | quote }}
{{- end }}
{{- end }}
{{- end }}

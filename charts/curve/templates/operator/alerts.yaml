{{- if .Values.operator.enabled }}
{{- $settings := .Values.metrics.prometheusRule }}
{{- if $settings.enabled }}
{{- $page := "docs/troubleshooting/runbooks.md" }}
{{- $group := (.Files.Get "monitoring/alerts.yaml" | replace $page ($settings.runbookUrl | default $page) | fromYaml).groups | first }}
{{- $overrides := $settings.overrides | default dict }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $override := get $overrides $rule.alert | default dict }}
{{- $overrides = omit $overrides $rule.alert }}
{{- if dig "enabled" true $override }}
{{- $rules = append $rules (mergeOverwrite $rule (omit $override "enabled")) }}
{{- end }}
{{- end }}
{{- with keys $overrides }}
{{- fail (printf "metrics.prometheusRule.overrides names unknown alerts: %s. Use the names in %s" (sortAlpha . | join ", ") $page) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: curve
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.operator.labels" . | nindent 4 }}
    {{- with $settings.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
  - name: {{ $group.name }}
    rules: {{- toYaml $rules | nindent 4 }}
{{- end }}
{{- end }}

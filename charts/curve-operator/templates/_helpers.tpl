{{- define "curve-operator.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}
{{- define "curve-operator.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "curve-operator.image" -}}
{{- $registry := .Values.image.registry | default .Values.global.imageRegistry -}}
{{- if $registry }}{{ $registry }}/{{ end }}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
{{- define "curve-operator.serviceAccount" -}}
{{- .Values.serviceAccount.name | default "curve-operator" }}
{{- end }}

{{- /* The NetworkPolicy rule for metrics. It is omitted for an empty list, because an empty `from` would admit
       everyone. The default is repeated here for `--reuse-values` from an earlier release. */}}
{{- define "curve-operator.scrapers" -}}
{{- $default := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" "monitoring")) }}
{{- with dig "metricsFrom" (list $default) .Values.networkPolicy }}
- from: {{- toYaml . | nindent 2 }}
  ports: [{port: http}]
{{- end }}
{{- end }}

{{- /* The comma-separated namespaces that the operator manages, or an empty string for all namespaces. */}}
{{- define "curve-operator.namespaces" -}}
{{- $more := .Values.watchNamespaces | default list }}
{{- $asBefore := and (not $more) (eq (toString .Values.currentNamespaceOnly) "false") }}
{{- if not (or $asBefore (has "*" $more)) }}{{ prepend $more .Release.Namespace | uniq | join "," }}{{ end }}
{{- end }}

{{- define "curve.operator.labels" -}}
app.kubernetes.io/name: curve-operator
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "curve.chart" . }}
{{- end }}
{{- define "curve.operator.selector" -}}
app.kubernetes.io/name: curve-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "curve.operator.serviceAccount" -}}
{{- .Values.operator.serviceAccount.name | default "curve-operator" }}
{{- end }}

{{- /* The comma-separated namespaces that the operator manages, or an empty string for all namespaces. */}}
{{- define "curve.operator.namespaces" -}}
{{- $more := .Values.operator.watchNamespaces | default list }}
{{- if not (has "*" $more) }}{{ prepend $more .Release.Namespace | uniq | join "," }}{{ end }}
{{- end }}

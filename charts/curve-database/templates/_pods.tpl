{{- /* The labels of all objects. They are also selectors, so they contain no version. */ -}}
{{- define "curve-database.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- /* The common fields of a pod's spec. Takes the context and the ID of the user and group. */ -}}
{{- define "curve-database.pod" -}}
{{- $values := (first .).Values -}}
enableServiceLinks: false
terminationGracePeriodSeconds: 120
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ mergeOverwrite (dict "kubernetes.io/os" "linux") ($values.nodeSelector | default dict) | toJson }}
tolerations: {{ toJson $values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ last . }}
  runAsGroup: {{ last . }}
  fsGroup: {{ last . }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- /* The common fields of a container. */ -}}
{{- define "curve-database.container" -}}
{{- $image := .Values.image }}
{{- if not (or $image.registry (contains "/" $image.repository) (eq $image.pullPolicy "Never")) }}
{{- fail (printf "the image %s is not published. Build it and set image.registry, or load it into the nodes and set image.pullPolicy=Never" $image.repository) }}
{{- end -}}
image: {{ with $image.registry }}{{ . }}/{{ end }}{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* A PodMonitor, if enabled. Takes the context and the name of the port. */ -}}
{{- define "curve-database.podMonitor" -}}
{{- $root := first . }}
{{- $monitor := $root.Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $root.Release.Name }}
  labels: {{ merge dict $monitor.labels (include "curve-database.labels" $root | fromYaml) | toJson }}
spec:
  selector:
    matchLabels: {{- include "curve-database.labels" $root | nindent 6 }}
  podMetricsEndpoints:
  - port: {{ last . }}
    interval: {{ $monitor.interval }}
{{- end }}
{{- end }}

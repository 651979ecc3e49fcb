{{- $spec := deepCopy .Values.spec }}
{{- if and (include "curve-cluster.filesystem" . | fromYaml).enabled (not (hasKey $spec "metaserver")) }}
{{- $_ := set $spec "metaserver" dict }}
{{- end }}
apiVersion: operator.curve.io/v1
kind: CurveCluster
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve-cluster.labels" . | nindent 4 }}
    {{- with .Values.labels }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- with .Values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec: {{- toYaml $spec | nindent 2 }}

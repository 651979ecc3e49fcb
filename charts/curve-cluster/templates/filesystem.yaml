{{- $filesystem := include "curve-cluster.filesystem" . | fromYaml }}
{{- if $filesystem.enabled }}
{{- $spec := set $filesystem.spec "clusterName" .Values.name }}
{{- $classes := list }}
{{- range .Values.storageClasses }}{{ $classes = append $classes .name }}{{ end }}
{{- if and (not $spec.s3) $classes (not (has "curve-block" $classes)) }}
{{- $_ := set $spec "objectServer" (merge ($spec.objectServer | default dict) (dict "storageClassName" (first $classes))) }}
{{- end }}
apiVersion: operator.curve.io/v1
kind: CurveFilesystem
metadata:
  name: {{ $filesystem.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve-cluster.labels" . | nindent 4 }}
    {{- with .Values.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $spec | nindent 2 }}
{{- with $filesystem.storageClass }}
{{- if .enabled }}
{{- $_ := set . "parameters" (merge (.parameters | default dict) (dict "filesystem" $filesystem.name)) }}
{{- $driver := printf "fs.%s" (trimPrefix "block." $.Values.driverName) }}
---
{{ include "curve-cluster.storageClass" (dict "root" $ "class" . "driver" $driver "binding" "Immediate") }}
{{- end }}
{{- end }}
{{- end }}

{{- if .Values.cluster.enabled }}
{{- range .Values.cluster.storageClasses }}
---
{{ include "curve.cluster.storageClass" (dict "root" $ "class" . "value" "cluster.storageClasses" "driver" $.Values.csi.driverName "binding" "WaitForFirstConsumer") }}
{{- end }}
{{- with include "curve.cluster.xfsClass" . | fromYaml }}
---
{{ include "curve.cluster.storageClass" (dict "root" $ "class" . "value" "cluster.storageClasses" "driver" $.Values.csi.driverName "binding" "WaitForFirstConsumer") }}
{{- end }}
{{- end }}

{{- range .Values.storageClasses }}
---
{{ include "curve-cluster.storageClass" (dict "root" $ "class" . "driver" $.Values.driverName "binding" "WaitForFirstConsumer") }}
{{- end }}

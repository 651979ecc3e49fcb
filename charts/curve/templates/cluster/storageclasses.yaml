{{- if .Values.cluster.enabled }}
{{- range concat (.Values.cluster.storageClasses | default list) (include "curve.cluster.localClasses" . | fromYamlArray) }}
---
{{ include "curve.cluster.storageClass" (dict "root" $ "class" . "value" "cluster.storageClasses" "driver" $.Values.csi.driverName "binding" "WaitForFirstConsumer") }}
{{- end }}
{{- with include "curve.cluster.xfsClass" . | fromYaml }}
---
{{ include "curve.cluster.storageClass" (dict "root" $ "class" . "value" "cluster.storageClasses" "driver" $.Values.csi.driverName "binding" "WaitForFirstConsumer") }}
{{- end }}
{{- end }}

{{- define "curve-cluster.labels" -}}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
app.kubernetes.io/part-of: curve
{{- end }}

{{- /* The value `filesystem` as YAML. Its defaults are here too: `--reuse-values` of an earlier release has none. */}}
{{- define "curve-cluster.filesystem" -}}
{{- $class := dict "enabled" true "name" "curve-fs" }}
{{- $all := dict "enabled" true "name" "shared" "spec" dict "storageClass" $class }}
{{- range $key, $value := .Values.filesystem }}
{{- if eq $key "storageClass" }}
{{- range $inner, $given := $value }}{{ $_ := set $class $inner $given }}{{ end }}
{{- else }}{{ $_ := set $all $key $value }}{{ end }}
{{- end }}
{{- toYaml $all }}
{{- end }}

{{- /* Of a dict with root, class, driver and binding (its default mode). */}}
{{- define "curve-cluster.storageClass" -}}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .class.name }}
  labels: {{- include "curve-cluster.labels" .root | nindent 4 }}
  {{- if .class.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: {{ .driver }}
reclaimPolicy: {{ .class.reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .class.volumeBindingMode | default .binding }}
allowVolumeExpansion: {{ ne (.class.allowVolumeExpansion | toString) "false" }}
{{- with .class.mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .class.allowedTopologies }}
allowedTopologies: {{- toYaml . | nindent 0 }}
{{- end }}
{{- with .class.parameters }}
parameters: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- if .Values.cluster.enabled }}
{{- $filesystem := include "curve.cluster.filesystem" . | fromYaml }}
{{- if $filesystem.enabled }}
{{- if ne ($filesystem.spec.clusterName | default .Values.cluster.name) .Values.cluster.name }}
{{- fail (printf "cluster.filesystem.spec.clusterName is %s, but the file system belongs to this chart's cluster, %s. Remove that value" $filesystem.spec.clusterName .Values.cluster.name) }}
{{- end }}
{{- if and $filesystem.spec.encrypted (not .Values.cluster.spec.encryption) }}
{{- fail "cluster.filesystem.spec.encrypted needs a keyring. Create its Secret, and name it in cluster.spec.encryption.secretName" }}
{{- end }}
{{- $spec := set $filesystem.spec "clusterName" .Values.cluster.name }}
{{- if .Capabilities.APIVersions.Has "operator.curve.io/v1/CurveFilesystem" }}
{{- range (lookup "operator.curve.io/v1" "CurveFilesystem" .Release.Namespace "").items }}
{{- $owner := include "curve.cluster.owner" . }}
{{- $own := eq $owner (printf "%s/%s" $.Release.Namespace $.Release.Name) }}
{{- if and $own (ne .metadata.name $filesystem.name) (not .metadata.deletionTimestamp) }}
{{- fail (printf "cluster.filesystem.name cannot change from %s: a file system cannot be renamed, and this one would be deleted. Restore the value. To replace it, delete the CurveFilesystem and its StorageClass first" .metadata.name) }}
{{- else if and $owner (not $own) (eq .metadata.name $filesystem.name) }}
{{- fail (printf "the CurveFilesystem %s belongs to the release %s. Choose another name with the value cluster.filesystem.name" .metadata.name $owner) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.image.architecture ($spec.objectServer).placement }}
{{- $_ := merge $spec.objectServer.placement (dict "nodeSelector" (dict "kubernetes.io/arch" .Values.image.architecture)) }}
{{- end }}
apiVersion: operator.curve.io/v1
kind: CurveFilesystem
metadata:
  name: {{ $filesystem.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.cluster.labels" . | nindent 4 }}
    {{- with .Values.cluster.labels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false,SkipDryRunOnMissingResource=true
    argocd.argoproj.io/sync-wave: "1"
spec: {{- toYaml $spec | nindent 2 }}
{{- with $filesystem.storageClass }}
{{- if .enabled }}
{{- $_ := set . "parameters" (merge (.parameters | default dict) (dict "filesystem" $filesystem.name)) }}
{{- $driver := printf "fs.%s" (trimPrefix "block." $.Values.csi.driverName) }}
---
{{ include "curve.cluster.storageClass" (dict "root" $ "class" . "value" "cluster.filesystem.storageClass.name" "driver" $driver "binding" "Immediate") }}
{{- end }}
{{- end }}
{{- else }}
{{- include "curve.cluster.checkNoFilesystemInUse" . }}
{{- end }}
{{- end }}

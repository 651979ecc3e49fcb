{{- /* This file makes `helm rollback` fail if it would change csi.dataDir. A rollback renders no templates, so checks.yaml
       cannot refuse it. Instead, Helm begins by creating the ConfigMap of the target revision, while the policy is still
       that of the current one. `lookup` finds nothing under `helm template`, whose output Helm never rolls back. */}}
{{- $guarded := and .Values.deletionProtection.enabled .Values.csi.enabled }}
{{- if and $guarded (lookup "v1" "Namespace" "" "kube-system") }}
{{- $namespace := .Release.Namespace }}
{{- $dataDir := clean (include "curve.csi.dataDir" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "curve.hookMetadata" (dict "root" . "name" "curve-rollback-guard" "event" "pre-rollback" "weight" "0") | nindent 2 }}
  namespace: {{ $namespace }}
data:
  dataDir: {{ $dataDir | quote }}

{{- include "curve.boundPolicy" (dict "root" . "part" "hook" "name" (printf "%s.curve-rollback-guard" $namespace)) }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ $namespace | quote }}}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps], resourceNames: [curve-rollback-guard]}
  validations:
  - expression: {{ printf "object.data.dataDir == %q" $dataDir | quote }}
    message: >-
      cannot roll back {{ .Release.Name }}: csi.dataDir would change from {{ $dataDir }}, which the running keepers and
      the attached volumes use. Run `helm rollback {{ .Release.Name }} {{ .Release.Revision }} -n {{ $namespace }}` to keep
      the present revision, and see docs/how-to/upgrade.md#roll-back-an-upgrade
{{- end }}

{{- /* Helm installs the directory crds/, but does not upgrade it. */}}
{{- if and .Values.operator.enabled .Values.operator.upgradeCrds }}
{{- $names := list }}
{{- range list "curveclusters" "curvefilesystems" "curvesnapshotschedules" "curvereplications" }}{{ $names = append $names (printf "%s.operator.curve.io" .) }}{{ end }}
{{- $rule := dict "apiGroups" (list "apiextensions.k8s.io") "resources" (list "customresourcedefinitions") "resourceNames" $names "verbs" (list "create" "patch") }}
{{ include "curve.hookJob" (dict "root" . "name" "curve-apply-crds" "event" "pre-upgrade" "args" (list "apply-crds") "role" "ClusterRole" "rules" (list $rule)) }}
{{- end }}
{{- /* Only the operator removes the finalizers, so the cluster must be gone before Helm deletes the operator.
       `lookup` finds nothing under `helm template`, whose output must not contain this Job: kubectl would run it at
       once, and Argo CD runs pre-delete hooks even if they are marked Skip. */}}
{{- if and .Values.operator.enabled .Values.cluster.enabled (lookup "v1" "Namespace" "" "kube-system") }}
{{- $cluster := .Values.cluster.name }}
{{- $args := list "delete-cluster" (printf "--namespace=%s" .Release.Namespace) (printf "--release=%s" .Release.Name) (printf "--cluster=%s" $cluster) }}
{{- $rule := dict "apiGroups" (list "operator.curve.io") "verbs" (list "get" "delete") }}
{{- $rules := list (merge (dict "resources" (list "curveclusters") "resourceNames" (list $cluster)) $rule) }}
{{- /* The Job checks in Helm's records that the release is being uninstalled. */}}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "list")) }}
{{- with include "curve.cluster.filesystem" . | fromYaml }}
{{- if .enabled }}
{{- $args = append $args (printf "--filesystem=%s" .name) }}
{{- $rules = append $rules (merge (dict "resources" (list "curvefilesystems") "resourceNames" (list .name)) $rule) }}
{{- end }}
{{- end }}
---
{{ include "curve.hookJob" (dict "root" . "name" "curve-delete-cluster" "event" "pre-delete" "args" $args "role" "Role" "rules" $rules) }}
{{- end }}

{{- if and (ne (toString (.Values.deletionProtection | default dict).enabled) "false") (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) }}
{{- $guard := printf "%s-uninstall-guard" .Values.name }}
{{- /* This file makes `helm uninstall` fail while the cluster holds data. The ConfigMap is both an object of the
       release and its first pre-delete hook. Helm begins a hook by deleting the existing object, and the policy refuses
       that. At that point Helm has not yet marked the release as uninstalling, so it can still be upgraded, which is
       not the case after a failed hook Job. The policy matches the guards of all charts in the release, so that the
       first hook runs every check. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $guard }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve-cluster.labels" . | nindent 4 }}
    operator.curve.io/uninstall-guard: {{ .Release.Name | quote }}
  annotations:
    # Only the hook deletes this object. Otherwise the policy would also refuse a rollback to a chart without it.
    helm.sh/resource-policy: keep
{{- /* `lookup` finds nothing under `helm template`. Kustomize would reject its output if an object appeared twice. */}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $guard }}
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-weight: "-100"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    argocd.argoproj.io/hook: Skip
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}.{{ $guard }}
  labels: {{- include "curve-cluster.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    objectSelector:
      matchLabels: {operator.curve.io/uninstall-guard: {{ .Release.Name | quote }}}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [configmaps]}
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveCluster}
  variables:
  - name: volumes
    expression: params.?status.?volumes.orValue(0) - params.?status.?storeVolumes.orValue(0)
  - name: filesystems
    expression: params.?status.?filesystemsInUse.orValue(0)
  - name: confirmed
    expression: >-
      params.spec.?cleanupConfirm.orValue('') in ['Confirm', 'confirm']
      || params.metadata.?annotations[?'operator.curve.io/confirm-deletion'].orValue('') == params.metadata.name
  validations:
  - expression: >-
      has(namespaceObject.metadata.deletionTimestamp) || variables.confirmed
      || (variables.volumes <= 0 && variables.filesystems == 0)
    message: the cluster has volumes or file systems that are in use
    messageExpression: >-
      'cannot uninstall {{ .Release.Name }}: CurveCluster {{ .Values.name }} has ' + string(variables.volumes)
      + ' volume(s) and ' + string(variables.filesystems) + ' file system(s) in use. Delete their PVCs and wait 30 seconds,'
      + ' or lose them: kubectl annotate curvecluster {{ .Values.name }} -n {{ .Release.Namespace }}'
      + ' operator.curve.io/confirm-deletion={{ .Values.name }}'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}.{{ $guard }}
  labels: {{- include "curve-cluster.labels" . | nindent 4 }}
spec:
  policyName: {{ .Release.Namespace }}.{{ $guard }}
  paramRef: {name: {{ .Values.name }}, namespace: {{ .Release.Namespace | quote }}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}

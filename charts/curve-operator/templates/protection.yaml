{{- $offered := "" }}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
{{- $offered = "v1" }}
{{- else if .Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1beta1/ValidatingAdmissionPolicy" }}
{{- $offered = "v1beta1" }}
{{- end }}
{{- /* `--reuse-values` of an earlier release has no such value */}}
{{- if and (dig "deletionProtection" "enabled" true .Values.AsMap) $offered }}
# The API server itself refuses to delete a cluster with volumes or a file system in use, so that a mistake leaves no
# mark on it. Where it knows no such policies, and for those of the last seconds, the operator's finalizer holds it up.
apiVersion: admissionregistration.k8s.io/{{ $offered }}
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}-curve-deletion
  labels: {{- include "curve-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    {{- if .Values.currentNamespaceOnly }}
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace }}
    {{- end }}
    resourceRules:
    - apiGroups: [operator.curve.io]
      apiVersions: ["*"]
      operations: [DELETE]
      resources: [curveclusters, curvefs, curvefilesystems]
  variables:
  - name: volumes
    expression: oldObject.?status.?volumes.orValue(0) - oldObject.?status.?storeVolumes.orValue(0)
  - name: filesystems
    expression: oldObject.?status.?filesystemsInUse.orValue(0)
  - name: inUse
    expression: oldObject.?status.?inUse.orValue('')
  - name: confirm
    expression: >-
      '. Delete them first, or lose them: kubectl annotate ' + string(oldObject.kind).lowerAscii() + ' ' + oldObject.metadata.name
      + ' -n ' + oldObject.metadata.namespace + ' operator.curve.io/confirm-deletion=' + oldObject.metadata.name
  - name: confirmed
    expression: >-
      (has(oldObject.spec.cleanupConfirm) && oldObject.spec.cleanupConfirm in ['Confirm', 'confirm'])
      || (has(oldObject.metadata.annotations)
      && 'operator.curve.io/confirm-deletion' in oldObject.metadata.annotations
      && oldObject.metadata.annotations['operator.curve.io/confirm-deletion'] == oldObject.metadata.name)
  validations:
  - expression: variables.volumes <= 0 || variables.confirmed
    message: the cluster has volumes
    messageExpression: string(variables.volumes) + ' volume(s) exist' + variables.confirm
  - expression: variables.filesystems == 0 || variables.confirmed
    message: the cluster has file systems that are in use
    messageExpression: string(variables.filesystems) + ' file system(s) are in use' + variables.confirm
  - expression: variables.inUse == '' || variables.confirmed
    message: the file system is in use
    messageExpression: string(variables.inUse) + variables.confirm
---
apiVersion: admissionregistration.k8s.io/{{ $offered }}
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}-curve-deletion
  labels: {{- include "curve-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ .Release.Namespace }}-curve-deletion
  validationActions: [Deny]
{{- end }}

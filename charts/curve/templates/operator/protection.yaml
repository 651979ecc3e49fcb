{{- if .Values.operator.enabled }}
{{- $served := include "curve.operator.namespaces" . | splitList "," | compact }}
{{- if .Values.deletionProtection.enabled }}
{{- include "curve.boundPolicy" (dict "root" . "part" "operator" "name" (printf "%s-curve-deletion" .Release.Namespace)) }}
# The API server refuses to delete a cluster with volumes or a file system in use, so an accidental deletion does not
# even set a deletionTimestamp. The operator's finalizer is the fallback for API servers without admission policies, and
# for volumes that are too new to appear in the status.
spec:
  failurePolicy: Fail
  matchConstraints:
    {{- with $served }}
    namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
    {{- end }}
    resourceRules:
    - apiGroups: [operator.curve.io]
      apiVersions: ["*"]
      operations: [DELETE]
      resources: [curveclusters, curvefilesystems]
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
      (has(oldObject.spec.cleanupConfirm) && oldObject.spec.cleanupConfirm == 'Confirm')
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

{{- /* Without a namespace, paramRef selects the objects in the request's namespace, which is the one being deleted. */}}
{{- $clusters := dict "selector" dict }}
{{- include "curve.boundPolicy" (dict "root" . "part" "operator" "name" (printf "%s-curve-namespace" .Release.Namespace) "paramRef" $clusters) }}
# Deleting a namespace deletes its daemons and Secrets regardless of finalizers. This policy therefore checks each
# cluster in the namespace, which it receives as a parameter.
spec:
  # With Fail, no namespace could be deleted while the CRD of this kind is missing.
  failurePolicy: Ignore
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveCluster}
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [DELETE]
      resources: [namespaces]
      {{- with $served }}
      resourceNames: {{ toJson . }}
      {{- end }}
  variables:
  - name: volumes
    expression: params.?status.?volumes.orValue(0) - params.?status.?storeVolumes.orValue(0)
  - name: filesystems
    expression: params.?status.?filesystemsInUse.orValue(0)
  - name: confirmed
    expression: >-
      params.spec.?cleanupConfirm.orValue('') == 'Confirm'
      || (has(params.metadata.annotations)
      && 'operator.curve.io/confirm-deletion' in params.metadata.annotations
      && params.metadata.annotations['operator.curve.io/confirm-deletion'] == params.metadata.name)
  validations:
  - expression: >-
      has(oldObject.metadata.deletionTimestamp) || variables.confirmed
      || (variables.volumes <= 0 && variables.filesystems == 0)
    message: a cluster in the namespace has volumes or file systems
    messageExpression: >-
      'CurveCluster ' + params.metadata.name + ' in this namespace has ' + string(variables.volumes) + ' volume(s) and '
      + string(variables.filesystems) + ' file system(s) in use. Delete them first, or lose them: kubectl annotate curvecluster '
      + params.metadata.name + ' -n ' + params.metadata.namespace + ' operator.curve.io/confirm-deletion=' + params.metadata.name
{{- end }}
{{- end }}

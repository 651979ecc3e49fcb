{{- /* A CEL expression for the keyring in a Secret as text, without white space and backslashes. It is empty if the
       Secret has none. Takes the name of the variable with the Secret. The CEL of Kubernetes has no function that decodes
       base64, so this converts each group of four digits to three characters. */}}
{{- define "curve.keyringText" -}}
{{ . }}.?data[?'keys.json'].orValue('').replace('=', 'A').findAll('.{4}')
.map(group, group.split('').map(digit, variables.digits.indexOf(digit)))
.map(d, [d[0] * 4 + d[1] / 16, d[1] % 16 * 16 + d[2] / 4, d[2] % 4 * 64 + d[3]]
.map(code, code > 32 && code < 123 && code != 92 ? variables.characters.charAt(code - 33) : '').join())
.join()
{{- end }}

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
  - name: blockers
    expression: >-
      oldObject.?status.?deletionBlockers.orValue('') == '' ? '' : ' (' + string(oldObject.status.deletionBlockers) + ')'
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
    messageExpression: string(variables.volumes) + ' volume(s) exist' + variables.blockers + variables.confirm
  - expression: variables.filesystems == 0 || variables.confirmed
    message: the cluster has file systems that are in use
    messageExpression: string(variables.filesystems) + ' file system(s) are in use' + variables.blockers + variables.confirm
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
  - name: blockers
    expression: >-
      params.?status.?deletionBlockers.orValue('') == '' ? '' : ' (' + string(params.status.deletionBlockers) + ')'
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
      + string(variables.filesystems) + ' file system(s) in use' + variables.blockers
      + '. Delete them first, or lose them: kubectl annotate curvecluster '
      + params.metadata.name + ' -n ' + params.metadata.namespace + ' operator.curve.io/confirm-deletion=' + params.metadata.name
  # Backups outlive their volumes, and the policy below cannot stop the deletion of a namespace.
  - expression: has(oldObject.metadata.deletionTimestamp) || variables.confirmed || params.?status.?lastBackup.orValue('') == ''
    message: the namespace has the keyring of a cluster's backups
    messageExpression: >-
      'CurveCluster ' + params.metadata.name + ' has backups, whose keyring would be deleted with this namespace. Check that'
      + ' you have a copy of it, and confirm: kubectl annotate curvecluster ' + params.metadata.name + ' -n '
      + params.metadata.namespace + ' operator.curve.io/confirm-deletion=' + params.metadata.name

{{- include "curve.boundPolicy" (dict "root" . "part" "operator" "name" (printf "%s-curve-keyring" .Release.Namespace) "paramRef" $clusters) }}
# In the namespace of a cluster, no change or deletion of a Secret may drop a master key, unless an annotation names that
# key. `kubectl curve key prune` sets it for the keys that nothing needs. Secrets that no cluster names are covered too,
# because spec.encryption may have been changed by mistake.
spec:
  # With Fail, such Secrets could not be changed while the CRD of this kind is missing, or if they are too large for the
  # API server's limit on the cost of an expression. A keyring of 100 keys is within that limit.
  failurePolicy: Ignore
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveCluster}
  matchConstraints:
    {{- with $served }}
    namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}
    {{- end }}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE, DELETE], resources: [secrets]}
  matchConditions:
  - name: has-keyring
    expression: oldObject.?data[?'keys.json'].hasValue()
  variables:
  - name: digits
    expression: "'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/'"
  # The ASCII characters from 33 to 122.
  - name: characters
    expression: |-
      r'''!"#$%&'()*+,-./0123456789:;<=>?@ABCDEFGHIJKLMNOPQRSTUVWXYZ[\]^_`abcdefghijklmnopqrstuvwxyz'''
  - name: before
    expression: >-
      {{- include "curve.keyringText" "oldObject" | nindent 6 }}
  - name: after
    expression: >-
      request.operation == 'DELETE' ? '' :
      {{- include "curve.keyringText" "object" | nindent 6 }}
  - name: removable
    expression: >-
      (request.operation == 'DELETE' ? [oldObject] : [oldObject, object])
      .map(each, each.metadata.?annotations[?'operator.curve.io/removable-keys'].orValue('')).join(',').split(',')
  # An entry "NAME":"KEY" has the name at index 1 and the key at index 3. A key that is only renamed is not dropped.
  - name: dropped
    expression: >-
      variables.before.findAll('"[A-Za-z0-9._-]{1,32}":"[A-Za-z0-9+/]{43}="').map(entry, entry.split('"'))
      .filter(parts, !variables.after.contains(parts[3])).map(parts, parts[1])
  validations:
  - expression: has(namespaceObject.metadata.deletionTimestamp) || variables.dropped.all(name, name in variables.removable)
    message: this would drop a key from the keyring
    messageExpression: >-
      'this would drop the key(s) ' + variables.dropped.join(', ') + ' from the keyring, which volumes, backups or a standby'
      + ' site may need. Change it with `kubectl curve key rotate`, `merge` or `prune`. To drop them anyway: kubectl annotate'
      + ' --overwrite secret ' + oldObject.metadata.name + ' -n ' + oldObject.metadata.namespace
      + ' operator.curve.io/removable-keys=' + variables.dropped.join(',')
{{- end }}
{{- end }}

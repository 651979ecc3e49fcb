{{- /* Kubernetes binds and deletes PVCs without asking a CSI driver, so only the API server can refuse that. It checks
       each request against each CurveReplication of the release, which a policy receives as `params`. */}}
{{- if and .Values.csi.enabled .Values.deletionProtection.enabled }}
{{- $prefix := printf "%s-curve-replicated-pvc" .Release.Namespace }}
{{- $policy := dict "root" . "part" "csi" "paramRef" (dict "namespace" .Release.Namespace "selector" dict) }}
{{- include "curve.boundPolicy" (merge (dict "name" (print $prefix "-binding")) $policy) }}
spec:
  # With Fail, no PVC of any driver could be bound while the CRD is missing.
  failurePolicy: Ignore
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveReplication}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [persistentvolumes]}
  matchConditions:
  # Every binding begins by writing the PVC's UID into the PersistentVolume.
  - name: binds
    expression: >-
      object.spec.?claimRef.?uid.orValue('') != ''
      && (oldObject == null || oldObject.spec.?claimRef.?uid.orValue('') != object.spec.claimRef.uid)
  # The driver has chosen the data of a volume that it has just provisioned.
  - name: bypasses-the-driver
    expression: >-
      oldObject != null
      || !(object.spec.?csi.?driver.orValue('') in {{ include "curve.csi.drivers" . | fromYaml | values | sortAlpha | toJson }})
  variables:
  - name: claim
    expression: object.spec.claimRef
  - name: inNamespace
    expression: variables.claim.namespace == params.spec.claims.namespace
  - name: drills
    expression: params.?status.?drills.orValue([]).filter(each, each.namespace == variables.claim.namespace)
  - name: entries
    expression: >-
      (variables.inNamespace ? params.?status.?claims.orValue([]) : size(variables.drills) > 0 ? variables.drills[0].claims : [])
      .filter(each, each.name == variables.claim.name)
  - name: role
    expression: "params.?status.?role.orValue('') == '' ? params.spec.initialRole : params.status.role"
  # A standby does not know the names of the PVCs before the first point, so it restricts the whole namespace.
  - name: awaitsData
    expression: >-
      (variables.inNamespace && variables.role == 'Standby')
      || variables.entries.exists(each, !(each.state in ['Bound', 'Unsupported']))
  validations:
  - expression: >-
      !variables.awaitsData
      || variables.claim.uid in params.?status.?ordinaryClaims.orValue([])
      || variables.entries.exists(each, each.?volume.orValue('') == object.spec.?csi.?volumeHandle.orValue('-'))
    messageExpression: >-
      'cannot bind the PVC ' + variables.claim.namespace + '/' + variables.claim.name + ' to this PersistentVolume: it '
      + 'waits for the data of the CurveReplication ' + params.metadata.name + '. See `kubectl curve replication status`'

{{- include "curve.boundPolicy" (merge (dict "name" (print $prefix "-deletion")) $policy) }}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveReplication}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [persistentvolumeclaims]}
  validations:
  # The status of a PVC that was bound a moment ago is still Reserved.
  - expression: >-
      request.namespace != params.spec.claims.namespace
      || params.?status.?role.orValue('') != 'Primary'
      || oldObject.?status.?phase.orValue('') != 'Bound'
      || oldObject.metadata.?annotations[?'operator.curve.io/confirm-deletion'].orValue('') == oldObject.metadata.name
      || !params.status.claims.exists(each, each.name == oldObject.metadata.name && each.state in ['Bound', 'Reserved'])
    messageExpression: >-
      'cannot delete the PVC ' + oldObject.metadata.name + ': the other site of the CurveReplication '
      + params.metadata.name + ' would lose it too. To move the application, first run `kubectl curve replication demote '
      + params.metadata.name + '`. To give up the data, run: kubectl annotate pvc ' + oldObject.metadata.name
      + ' -n ' + request.namespace + ' operator.curve.io/confirm-deletion=' + oldObject.metadata.name
{{- end }}

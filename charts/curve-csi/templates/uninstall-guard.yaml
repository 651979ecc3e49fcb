{{- if and (ne (toString (.Values.deletionProtection | default dict).enabled) "false") (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) }}
{{- $guard := "curve-csi-drivers-guard" }}
{{- /* This file makes `helm uninstall` fail while a PVC is bound to a volume of these drivers, or snapshots
       remain. The file of the same name in the chart curve-cluster explains how. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $guard }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve-csi.labels" . | nindent 4 }}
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
{{- $drivers := include "curve-csi.drivers" . | fromYaml | values | sortAlpha | toJson }}
{{- $policies := list $guard }}
{{- if (include "curve-csi.snapshots" . | fromYaml).single }}{{ $policies = append $policies "curve-csi-snapshots-guard" }}{{ end }}
{{- range $policy := $policies }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $.Release.Namespace }}.{{ $policy }}
  labels: {{- include "curve-csi.labels" $ | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ $.Release.Namespace | quote }}}
    objectSelector:
      matchLabels: {operator.curve.io/uninstall-guard: {{ $.Release.Name | quote }}}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [configmaps]}
  {{- if ne $policy $guard }}
  paramKind: {apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotContent}
  validations:
  - expression: has(namespaceObject.metadata.deletionTimestamp) || !(params.spec.driver in {{ $drivers }})
    message: a VolumeSnapshotContent uses the CSI drivers
    messageExpression: >-
      'cannot uninstall {{ $.Release.Name }}: VolumeSnapshotContent ' + params.metadata.name + ' uses the driver '
      + params.spec.driver + '. Delete its VolumeSnapshot first, and then the content if it is retained,'
      + ' or leave all snapshots without a driver: kubectl label configmap -n {{ $.Release.Namespace }}'
  {{- else }}
  paramKind: {apiVersion: v1, kind: PersistentVolume}
  validations:
  - expression: >-
      has(namespaceObject.metadata.deletionTimestamp)
      || params.?status.?phase.orValue('') != 'Bound'
      || !(params.spec.?csi.?driver.orValue('') in {{ $drivers }})
    message: a PVC is bound to a volume of the CSI drivers
    messageExpression: >-
      'cannot uninstall {{ $.Release.Name }}: PVC ' + params.spec.claimRef.namespace + '/' + params.spec.claimRef.name
      + ' uses the driver ' + params.spec.csi.driver + '. Delete all PVCs of Curve first (kubectl get pv lists them),'
      + ' or break their mounts: kubectl label configmap -n {{ $.Release.Namespace }}'
  {{- end }}
      + ' -l operator.curve.io/uninstall-guard={{ $.Release.Name }} operator.curve.io/uninstall-guard-'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $.Release.Namespace }}.{{ $policy }}
  labels: {{- include "curve-csi.labels" $ | nindent 4 }}
spec:
  policyName: {{ $.Release.Namespace }}.{{ $policy }}
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}
{{- end }}

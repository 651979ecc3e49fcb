{{- /* This file makes `helm uninstall` fail while the cluster holds data, or the drivers or the operator are in use.
       The ConfigMap is both an object of the release and its first pre-delete hook. Helm begins a hook by deleting the
       existing object, and the policies refuse that. At that point Helm has not yet marked the release as uninstalling,
       so it can still be upgraded, which is not the case after a failed hook Job. */}}

{{- /* The start of a policy that guards the ConfigMap. Takes a dict with root, name and paramRef, which selects the
       objects to check. The caller appends paramKind and the validations. */}}
{{- define "curve.guardPolicy" }}
{{- $release := .root.Release }}
{{- include "curve.boundPolicy" (dict "root" .root "part" "hook" "name" (printf "%s.%s" $release.Namespace .name) "paramRef" .paramRef) }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ $release.Namespace | quote }}}
    objectSelector:
      matchLabels: {operator.curve.io/uninstall-guard: {{ $release.Name | quote }}}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [configmaps]}
{{- end }}

{{- /* `lookup` finds nothing under `helm template`, whose output Helm never uninstalls. */}}
{{- $guarded := and .Values.deletionProtection.enabled (or .Values.operator.enabled .Values.cluster.enabled .Values.csi.enabled) }}
{{- if and $guarded (lookup "v1" "Namespace" "" "kube-system") }}
{{- $guard := printf "%s-uninstall-guard" .Release.Name }}
{{- $override := printf "kubectl label configmap %s -n %s operator.curve.io/uninstall-guard-" $guard .Release.Namespace }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $guard }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.hook.labels" . | nindent 4 }}
    operator.curve.io/uninstall-guard: {{ .Release.Name | quote }}
  annotations:
    # Only the hook deletes this object. Otherwise the policies would refuse an upgrade or a rollback that removes it.
    helm.sh/resource-policy: keep
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "curve.hookMetadata" (dict "root" . "name" $guard "event" "pre-delete" "weight" "-100") | nindent 2 }}
  namespace: {{ .Release.Namespace }}

{{- if .Values.cluster.enabled }}
{{- $cluster := .Values.cluster.name }}
{{- include "curve.guardPolicy" (dict "root" . "name" $guard "paramRef" (dict "name" $cluster "namespace" .Release.Namespace)) }}
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveCluster}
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
      || params.metadata.?annotations[?'operator.curve.io/confirm-deletion'].orValue('') == params.metadata.name
  validations:
  - expression: >-
      has(namespaceObject.metadata.deletionTimestamp) || variables.confirmed
      || (variables.volumes <= 0 && variables.filesystems == 0)
    message: the cluster has volumes or file systems that are in use
    messageExpression: >-
      'cannot uninstall {{ .Release.Name }}: CurveCluster {{ $cluster }} has ' + string(variables.volumes)
      + ' volume(s) and ' + string(variables.filesystems) + ' file system(s) in use' + variables.blockers
      + '. Delete them or their PVCs and wait 30 seconds,'
      + ' or lose them: kubectl annotate curvecluster {{ $cluster }} -n {{ .Release.Namespace }}'
      + ' operator.curve.io/confirm-deletion={{ $cluster }}'
{{- end }}

{{- if .Values.operator.enabled }}
{{- /* A binding finds objects in only one namespace, so watchNamespaces={*} guards only that of the release. */}}
{{- range include "curve.operator.namespaces" . | default .Release.Namespace | splitList "," }}
{{- $own := and $.Values.cluster.enabled (eq . $.Release.Namespace) | ternary $.Values.cluster.name "" }}
{{- include "curve.guardPolicy" (dict "root" $ "name" (printf "curve-operator-guard.%s" .) "paramRef" (dict "selector" dict "namespace" .)) }}
  paramKind: {apiVersion: operator.curve.io/v1, kind: CurveCluster}
  validations:
  - expression: >-
      has(namespaceObject.metadata.deletionTimestamp) || params.metadata.name == '{{ $own }}'
      || !params.metadata.?annotations[?'operator.curve.io/operator'].orValue('').startsWith('{{ $.Release.Namespace }}/')
    message: the operator manages a cluster that is not part of this release
    messageExpression: >-
      'cannot uninstall {{ $.Release.Name }}: its operator manages CurveCluster {{ . }}/' + params.metadata.name
      + '. Delete that cluster or transfer it to another operator first, or leave it without one: {{ $override }}'
{{- end }}
{{- end }}

{{- if .Values.csi.enabled }}
{{- $drivers := include "curve.csi.drivers" . | fromYaml | values | sortAlpha | toJson }}
{{- include "curve.guardPolicy" (dict "root" . "name" "curve-csi-drivers-guard" "paramRef" (dict "selector" dict)) }}
  paramKind: {apiVersion: v1, kind: PersistentVolume}
  validations:
  - expression: >-
      has(namespaceObject.metadata.deletionTimestamp)
      || params.?status.?phase.orValue('') != 'Bound'
      || !(params.spec.?csi.?driver.orValue('') in {{ $drivers }})
    message: a PVC is bound to a volume of the CSI drivers
    messageExpression: >-
      'cannot uninstall {{ .Release.Name }}: PVC ' + params.spec.claimRef.namespace + '/' + params.spec.claimRef.name
      + ' uses the driver ' + params.spec.csi.driver + '. Delete all PVCs of Curve first (kubectl get pv lists them),'
      + ' or break their mounts: {{ $override }}'
{{- if (include "curve.csi.snapshots" . | fromYaml).single }}
{{- include "curve.guardPolicy" (dict "root" . "name" "curve-csi-snapshots-guard" "paramRef" (dict "selector" dict)) }}
  paramKind: {apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotContent}
  validations:
  - expression: has(namespaceObject.metadata.deletionTimestamp) || !(params.spec.driver in {{ $drivers }})
    message: a VolumeSnapshotContent uses the CSI drivers
    messageExpression: >-
      'cannot uninstall {{ .Release.Name }}: VolumeSnapshotContent ' + params.metadata.name + ' uses the driver '
      + params.spec.driver + '. Delete its VolumeSnapshot first, and then the content if it is retained,'
      + ' or leave all snapshots without a driver: {{ $override }}'
{{- end }}
{{- end }}
{{- end }}

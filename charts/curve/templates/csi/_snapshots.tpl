{{- /* "true" if an object that was looked up exists and does not belong to this release. Takes a dict with "root" and
       "found". */ -}}
{{- define "curve.csi.isForeign" -}}
{{- with .found }}
{{- $marks := .metadata.annotations | default dict }}
{{- if or (ne (get $marks "meta.helm.sh/release-name") $.root.Release.Name) (ne (get $marks "meta.helm.sh/release-namespace") $.root.Release.Namespace) }}true{{ end }}
{{- end }}
{{- end }}

{{- /* The parts of snapshot support that this release has, as a YAML map. It is empty if snapshots are disabled.
         controller: The release runs the snapshot controller, and installs the CRDs that are missing.
         metadata: The release serves changed-block tracking.
         single, groups: The API of VolumeSnapshots or of VolumeGroupSnapshots exists after the installation. */ -}}
{{- define "curve.csi.snapshots" -}}
{{- if .Values.csi.snapshots.enabled }}
{{- $metadata := and (hasKey (include "curve.csi.drivers" . | fromYaml) "block") .Values.csi.snapshots.metadata.enabled }}
{{- $single := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- $groups := .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1" }}
{{- $mode := .Values.csi.snapshots.controller.install }}
{{- $controller := or (eq $mode "always") (and (eq $mode "auto") (not $single)) }}
{{- if and (eq $mode "auto") $single }}
{{- /* Whoever else installed the CRDs also runs a controller, which is invisible on managed platforms. CRDs from this
       chart need one, unless another release or the administrator provides it. */}}
{{- $definition := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "volumesnapshots.snapshot.storage.k8s.io" }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $definition) "curve-csi" }}
{{- $controller = true }}
{{- range (lookup "apps/v1" "Deployment" "" "").items }}
{{- if and (hasSuffix "snapshot-controller" .metadata.name) (include "curve.csi.isForeign" (dict "root" $ "found" .)) }}
{{- /* Any tenant can give a Deployment that name, but only administrators can grant it a controller's rights. */}}
{{- $account := printf "%s/%s" .metadata.namespace (.spec.template.spec.serviceAccountName | default "default") }}
{{- range $binding := (lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" "").items }}
{{- range .subjects }}
{{- if and (eq .kind "ServiceAccount") (eq (printf "%s/%s" .namespace .name) $account) }}
{{- if include "curve.csi.createsSnapshotContents" $binding.roleRef.name }}{{ $controller = false }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $controller (not $groups) }}
{{- /* The sidecar and the controller would not start with CRDs that serve only an older version. */}}
{{- $groups = not (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "volumegroupsnapshots.groupsnapshot.storage.k8s.io") }}
{{- end }}
{{- toYaml (dict "controller" $controller "single" (or $single $controller) "groups" $groups "metadata" $metadata) }}
{{- end }}
{{- end }}

{{- /* Not empty if the ClusterRole of this name may create VolumeSnapshotContents, as a snapshot controller must. */ -}}
{{- define "curve.csi.createsSnapshotContents" -}}
{{- range (lookup "rbac.authorization.k8s.io/v1" "ClusterRole" "" .).rules }}
{{- $group := or (has "*" .apiGroups) (has "snapshot.storage.k8s.io" .apiGroups) }}
{{- $resource := or (has "*" .resources) (has "volumesnapshotcontents" .resources) }}
{{- if and $group $resource (or (has "*" .verbs) (has "create" .verbs)) }}true{{ end }}
{{- end }}
{{- end }}

{{- /* A class of snapshots, unless its name is taken. Takes a dict with root, group (the API group), kind, driver,
       suffix, type, annotation (a key to set to "true") and optionally companion (the suffix of the other driver's
       class). Backups are retained, so that they outlive their namespace. */ -}}
{{- define "curve.csi.snapshotClass" -}}
{{- $values := .root.Values.csi }}
{{- $prefix := $values.snapshots.classes.prefix | default (ternary "curve" $values.driverName (eq $values.driverName "block.csi.curve.io")) }}
{{- $name := printf "%s-%s" $prefix .suffix }}
{{- $api := printf "%s/v1" .group }}
{{- $served := .root.Capabilities.APIVersions.Has $api }}
{{- if not (and $served (include "curve.csi.isForeign" (dict "root" .root "found" (lookup $api .kind "" $name)))) }}
---
apiVersion: {{ $api }}
kind: {{ .kind }}
metadata:
  name: {{ $name }}
  labels: {{- include "curve.csi.labels" .root | nindent 4 }}
  annotations:
    argocd.argoproj.io/sync-options: SkipDryRunOnMissingResource=true
    {{ .annotation }}: "true"
    {{- if eq .type "backup" }}
    operator.curve.io/minimum-days: {{ int $values.snapshots.classes.minimumDays | quote }}
    {{- /* The class of the block driver covers shared PVCs through its companion. */}}
    {{- if or (eq .suffix "backup") (not .companion) }}
    operator.curve.io/default-for: {{ .root.Release.Namespace }}/{{ .root.Values.cluster.name }}
    {{- end }}
    {{- end }}
    {{- with .companion }}
    operator.curve.io/companion-class: {{ $prefix }}-{{ . }}
    {{- end }}
    {{- if and (not $served) (lookup "v1" "Namespace" "" "kube-system") }}
    # Helm refuses an ordinary object whose CRD is in the same revision. The next upgrade adopts this one.
    helm.sh/hook: post-install,post-upgrade
    meta.helm.sh/release-name: {{ .root.Release.Name | quote }}
    meta.helm.sh/release-namespace: {{ .root.Release.Namespace | quote }}
    {{- end }}
driver: {{ .driver }}
deletionPolicy: {{ eq .type "backup" | ternary "Retain" "Delete" }}
parameters: {type: {{ .type }}}
{{- end }}
{{- end }}

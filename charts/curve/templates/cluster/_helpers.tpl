{{- define "curve.cluster.labels" -}}
helm.sh/chart: {{ include "curve.chart" . }}
app.kubernetes.io/part-of: curve
{{- end }}

{{- /* The value cluster.filesystem as YAML, with the name of its StorageClass filled in. */}}
{{- define "curve.cluster.filesystem" -}}
{{- $all := deepCopy .Values.cluster.filesystem }}
{{- $class := $all.storageClass }}
{{- /* StorageClasses are cluster-scoped, so a second release must rename curve-block. Its other classes follow
       that name. */}}
{{- $names := list }}
{{- range .Values.cluster.storageClasses }}{{ $names = append $names .name }}{{ end }}
{{- $default := "curve-fs" }}
{{- if and $names (not (has "curve-block" $names)) }}
{{- $default = printf "%s-fs" (first $names) }}
{{- end }}
{{- $_ := set $class "name" ($class.name | default $default) }}
{{- toYaml $all }}
{{- end }}

{{- /* The XFS variant of curve-block, or of the first class, as YAML. It is empty if such a class is already in
       the values, or exists outside this release, which must not fail an upgrade. */}}
{{- define "curve.cluster.xfsClass" -}}
{{- if and .Values.cluster.storageClasses .Values.cluster.xfsClass.enabled }}
{{- $named := dict }}
{{- range .Values.cluster.storageClasses }}{{ $_ := set $named .name . }}{{ end }}
{{- $model := get $named "curve-block" | default (first .Values.cluster.storageClasses) }}
{{- $name := printf "%s-xfs" $model.name }}
{{- $given := $model.parameters | default dict }}
{{- $kind := pick $given "csi.storage.k8s.io/fstype" "fsType" }}
{{- $found := lookup "storage.k8s.io/v1" "StorageClass" "" $name }}
{{- $foreign := and $found (ne (include "curve.cluster.owner" $found) (printf "%s/%s" .Release.Namespace .Release.Name)) }}
{{- if not (or (hasKey $named $name) (has "xfs" (values $kind)) $foreign) }}
{{- /* The mkfs and mount options are dropped, because they are meant for ext4. */}}
{{- $parameters := set (omit $given "fsType" "mkfsOptions") "csi.storage.k8s.io/fstype" "xfs" }}
{{- toYaml (set (set (omit $model "default" "mountOptions") "name" $name) "parameters" $parameters) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A class for each local pool, as a YAML list, unless the values have one of that name. It is named like the file
       system's class, and is encrypted if curve-block, or else the first class, is. */}}
{{- define "curve.cluster.localClasses" -}}
{{- $named := dict }}
{{- range .Values.cluster.storageClasses }}{{ $_ := set $named .name . }}{{ end }}
{{- $model := get $named "curve-block" | default (first (.Values.cluster.storageClasses | default list)) | default (dict "name" "curve-block") }}
{{- range (.Values.cluster.spec.storage).pools }}
{{- $name := printf "%s-%s" (eq $model.name "curve-block" | ternary "curve" $model.name) .name }}
{{- if and .local (not (hasKey $named $name)) }}
{{- $parameters := dict "pool" .name "csi.storage.k8s.io/fstype" "xfs" "onDelete" "purge" }}
- {{ dict "name" $name "parameters" (merge $parameters (pick ($model.parameters | default dict) "encrypted")) | toJson }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The Helm release that owns an existing object, as NAMESPACE/NAME. */}}
{{- define "curve.cluster.owner" -}}
{{- with dig "metadata" "annotations" "meta.helm.sh/release-name" "" . }}
{{- printf "%s/%s" (get $.metadata.annotations "meta.helm.sh/release-namespace") . }}
{{- end }}
{{- end }}

{{- /* Render a StorageClass. Takes a dict with root, class, value (the chart value that sets its name), driver
       and binding (the default binding mode). A change that Kubernetes would refuse fails here, before Helm has
       modified anything. */}}
{{- define "curve.cluster.storageClass" -}}
{{- $text := include "curve.cluster.wantedClass" . }}
{{- with $found := lookup "storage.k8s.io/v1" "StorageClass" "" .class.name }}
{{- $owner := include "curve.cluster.owner" $found }}
{{- if eq $owner (printf "%s/%s" $.root.Release.Namespace $.root.Release.Name) }}
{{- $wanted := fromYaml $text }}
{{- range list "provisioner" "parameters" "reclaimPolicy" "volumeBindingMode" }}
{{- if ne (get $found . | toJson) (get $wanted . | toJson) }}
{{- fail (printf "%s of the StorageClass %s cannot change from %s. Restore the value, or delete the StorageClass first; its existing PVCs are not affected" . $.class.name (get $found . | toJson)) }}
{{- end }}
{{- end }}
{{- else if $owner }}
{{- fail (printf "the StorageClass %s belongs to the release %s. Choose another name with the value %s" $.class.name $owner $.value) }}
{{- end }}
{{- end }}
{{- $text }}
{{- end }}

{{- define "curve.cluster.wantedClass" -}}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .class.name }}
  labels: {{- include "curve.cluster.labels" .root | nindent 4 }}
  annotations:
    # PVCs cannot be expanded without their StorageClass.
    argocd.argoproj.io/sync-options: Prune=false
    {{- if .class.default }}
    storageclass.kubernetes.io/is-default-class: "true"
    {{- end }}
provisioner: {{ .driver }}
reclaimPolicy: {{ .class.reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .class.volumeBindingMode | default .binding }}
allowVolumeExpansion: {{ ne (.class.allowVolumeExpansion | toString) "false" }}
{{- with .class.mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .class.allowedTopologies }}
allowedTopologies: {{- toYaml . | nindent 0 }}
{{- end }}
{{- with .class.parameters }}
parameters: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* Fails if an upgrade would delete a file system that is in use. The API server would refuse that too, but only
       after Helm has deleted the StorageClass. */}}
{{- define "curve.cluster.checkNoFilesystemInUse" -}}
{{- if and .Release.IsUpgrade (.Capabilities.APIVersions.Has "operator.curve.io/v1/CurveFilesystem") }}
{{- range (lookup "operator.curve.io/v1" "CurveFilesystem" .Release.Namespace "").items }}
{{- $own := eq (include "curve.cluster.owner" .) (printf "%s/%s" $.Release.Namespace $.Release.Name) }}
{{- $confirmed := eq (dig "metadata" "annotations" "operator.curve.io/confirm-deletion" "" .) .metadata.name }}
{{- if and $own (dig "status" "inUse" "" .) (not $confirmed) (not .metadata.deletionTimestamp) }}
{{- fail (printf "cannot disable the file system %s: %s. Delete them first, or lose them: kubectl annotate curvefilesystem %s -n %s operator.curve.io/confirm-deletion=%s" .metadata.name .status.inUse .metadata.name .metadata.namespace .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Fails if the daemons' PVCs would use a StorageClass of this release. Such a cluster could never start again. */}}
{{- define "curve.cluster.checkNotStoredInItself" -}}
{{- $own := include "curve.cluster.storageClassNames" . | splitList " " | compact }}
{{- $claims := list (.Values.cluster.spec.etcd).volumeClaim }}
{{- range list .Values.cluster.spec.storage .Values.cluster.spec.metaserver }}
{{- $claims = concat $claims ((. | default dict).volumeClaimSets | default list) }}
{{- end }}
{{- $default := "" }}
{{- /* In an upgrade, a PVC that names no class may already be bound to an earlier default class. */}}
{{- range .Values.cluster.storageClasses }}{{ if and .default $.Release.IsInstall }}{{ $default = .name }}{{ end }}{{ end }}
{{- range compact $claims }}
{{- $class := .storageClassName | default $default }}
{{- if has $class $own }}
{{- fail (printf "the cluster cannot store its data on its own StorageClass %s. Choose a StorageClass of another provider (see docs/how-to/choose-disks.md#use-pvcs-on-cloud-nodes)" $class) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The managed service whose nodes are replaced automatically: EKS, GKE, AKS or nothing. `helm template` cannot see
       the nodes, and knows the version and the API groups only from its flags, which Argo CD passes. */}}
{{- define "curve.cluster.managedService" -}}
{{- $services := list
  (dict "name" "EKS" "version" "-eks-" "group" "vpcresources.k8s.aws" "label" "eks.amazonaws.com/nodegroup")
  (dict "name" "GKE" "version" "-gke" "group" "networking.gke.io" "label" "cloud.google.com/gke-nodepool")
  (dict "name" "AKS" "group" "acn.azure.com" "label" "kubernetes.azure.com/cluster") }}
{{- $nodes := (lookup "v1" "Node" "" "").items }}
{{- $found := "" }}
{{- range $service := $services }}
{{- if and .version (contains .version $.Capabilities.KubeVersion.Version) }}{{ $found = .name }}{{ end }}
{{- range $.Capabilities.APIVersions }}{{ if hasPrefix (print $service.group "/") . }}{{ $found = $service.name }}{{ end }}{{ end }}
{{- range $nodes }}{{ if hasKey (.metadata.labels | default dict) $service.label }}{{ $found = $service.name }}{{ end }}{{ end }}
{{- end }}
{{- $found }}
{{- end }}

{{- /* Fails if a managed service would erase the cluster's data together with a node. */}}
{{- define "curve.cluster.checkNotOnBootDisks" -}}
{{- $spec := include "curve.cluster.spec" . | fromYaml }}
{{- $directories := ($spec.storage).directories }}
{{- range ($spec.storage).nodes }}{{ $directories = or $directories .directories }}{{ end }}
{{- $missing := list }}
{{- if not (or (hasKey $spec.etcd "volumeClaim") $spec.etcd.endpoints) }}{{ $missing = append $missing "set etcd.volumeClaim" }}{{ end }}
{{- if $directories }}{{ $missing = append $missing "use storage.volumeClaimSets instead of directories" }}{{ end }}
{{- if and (hasKey $spec "metaserver") (not ($spec.metaserver).volumeClaimSets) }}{{ $missing = append $missing "set metaserver.volumeClaimSets" }}{{ end }}
{{- if and $missing (not .Values.cluster.allowBootDisks) }}
{{- with include "curve.cluster.managedService" . }}
{{- fail (printf "the cluster would keep data on the nodes' boot disks, which %s erases whenever it replaces a node. In cluster.spec, %s (see docs/how-to/choose-disks.md#use-pvcs-on-cloud-nodes). To accept that all data can be lost, set cluster.allowBootDisks=true" . (join ", and " $missing)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The names of the release's StorageClasses, separated by spaces. */}}
{{- define "curve.cluster.storageClassNames" -}}
{{- $names := list }}
{{- range .Values.cluster.storageClasses }}{{ $names = append $names .name }}{{ end }}
{{- range include "curve.cluster.localClasses" . | fromYamlArray }}{{ $names = append $names .name }}{{ end }}
{{- with include "curve.cluster.xfsClass" . | fromYaml }}{{ $names = append $names .name }}{{ end }}
{{- with include "curve.cluster.filesystem" . | fromYaml }}
{{- if and .enabled .storageClass.enabled }}{{ $names = append $names .storageClass.name }}{{ end }}
{{- end }}
{{- join " " $names }}
{{- end }}

{{- /* The spec of the CurveCluster as YAML, with the chart's defaults. */}}
{{- define "curve.cluster.spec" -}}
{{- $spec := deepCopy .Values.cluster.spec }}
{{- $installed := dict }}
{{- if .Capabilities.APIVersions.Has "operator.curve.io/v1/CurveCluster" }}
{{- $installed = lookup "operator.curve.io/v1" "CurveCluster" .Release.Namespace .Values.cluster.name }}
{{- end }}
{{- /* Metaservers cannot be removed once their pool exists. */}}
{{- $metaservers := or (include "curve.cluster.filesystem" . | fromYaml).enabled (dig "status" "metaPoolCreated" false $installed) }}
{{- if and $metaservers (not (hasKey $spec "metaserver")) }}
{{- $_ := set $spec "metaserver" dict }}
{{- end }}
{{- if and .Values.imagePullSecrets (not $spec.imagePullSecrets) }}
{{- $_ := set $spec "imagePullSecrets" .Values.imagePullSecrets }}
{{- end }}
{{- $etcd := $spec.etcd | default dict }}
{{- if not (or $etcd.image $etcd.endpoints) }}
{{- $_ := set $spec "etcd" (set $etcd "image" (printf "%s/coreos/etcd:v3.7.3" (.Values.imageRegistry | default "quay.io"))) }}
{{- end }}
{{- $storage := $spec.storage | default dict }}
{{- if not (or (hasKey $storage "nodeSelector") (hasKey $storage "nodes") $storage.volumeClaimSets) }}
{{- $_ := set $storage "nodeSelector" dict }}
{{- end }}
{{- $disks := or $storage.directories $storage.devices $storage.volumeClaimSets }}
{{- range $storage.nodes }}{{ $disks = or $disks .devices .directories }}{{ end }}
{{- if and (kindIs "slice" $storage.directories) (not $storage.directories) }}
{{- $_ := unset $storage "directories" }}
{{- $default := list (dict "percentage" 50) }}
{{- /* An upgrade keeps a default directory that is in use, unless `directories` is null. */}}
{{- if or (not $disks) (eq (dig "spec" "storage" "directories" list $installed | toJson) (toJson $default)) }}
{{- $_ := set $storage "directories" $default }}
{{- end }}
{{- else if and (hasKey $spec "storage") (not $disks) }}
{{- fail "cluster.spec.storage has no disks, because directories is null and nothing replaces the default directory. Set devices, directories or volumeClaimSets (see docs/how-to/choose-disks.md), or remove the null" }}
{{- end }}
{{- with .Values.image.architecture }}
{{- /* A daemon's own placement replaces that of the cluster, so each of them needs the label. */}}
{{- $selector := dict "nodeSelector" (dict "kubernetes.io/arch" .) }}
{{- $_ := set $spec "placement" (merge ($spec.placement | default dict) (deepCopy $selector)) }}
{{- range append (values $spec) ($spec.metaserver).worker }}
{{- if and (kindIs "map" .) .placement }}{{ $_ := merge .placement (deepCopy $selector) }}{{ end }}
{{- end }}
{{- if hasKey $storage "nodeSelector" }}{{ $_ := merge $storage (deepCopy $selector) }}{{ end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{- /* A paragraph for the notes that says how much space the cluster takes in directories on the nodes. */}}
{{- define "curve.cluster.spaceNote" -}}
{{- $storage := (include "curve.cluster.spec" . | fromYaml).storage | default dict }}
{{- if $storage.directories }}

Curve preallocates this space on each storage node that has no disks of its own (see docs/how-to/choose-disks.md):
{{ range $storage.directories }}
  {{ if .size }}{{ .size }}{{ else if .percentage }}{{ .percentage }}% of the free space{{ else }}The default share of the free space{{ end }} in {{ .path | default "the cluster's data directory" }}
{{- end }}
{{- end }}
{{- end }}

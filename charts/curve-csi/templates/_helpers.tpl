{{- /* The chart's name is written out, because an alias changes .Chart.Name and other components select by these labels. */ -}}
{{- define "curve-csi.labels" -}}
app.kubernetes.io/name: curve-csi
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: curve-csi-{{ .Chart.Version | replace "+" "_" }}
{{- end }}
{{- define "curve-csi.selector" -}}
app.kubernetes.io/name: curve-csi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- /* The reference of a sidecar image. Takes a dict with "root" and "image" (registry, repository, tag, digest).
       global.imageRegistry overrides the image's registry. */ -}}
{{- define "curve-csi.imageName" -}}
{{- $registry := .root.Values.global.imageRegistry | default .image.registry -}}
{{- if $registry }}{{ $registry }}/{{ end }}{{ .image.repository }}:{{ .image.tag | default .root.Chart.AppVersion }}
{{- with .image.digest }}@{{ . }}{{ end }}
{{- end }}
{{- define "curve-csi.image" -}}
{{- $own := .Values.image }}
{{- $shared := .Values.global.curveImage | default dict }}
{{- $repository := ternary ($shared.repository | default "curve") $own.repository (eq $own.repository "curve") }}
{{- $version := ternary $own $shared (not (empty (or $own.tag $own.digest))) }}
{{- with $own.registry | default $shared.registry | default .Values.global.imageRegistry }}{{ . }}/{{ end }}
{{- $repository }}:{{ $version.tag | default .Chart.AppVersion }}{{ with $version.digest }}@{{ . }}{{ end }}
{{- end }}
{{- /* Fails if nodes would look for Curve's image on Docker Hub, where it is not published. Existing releases and
       rendering without a cluster are not checked. */ -}}
{{- define "curve-csi.checkImage" -}}
{{- $image := include "curve-csi.image" . }}
{{- if and .Release.IsInstall (not (contains "/" $image)) (ne .Values.image.pullPolicy "Never") }}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- fail (printf "the image %s has no registry. Push it to your registry and set image.registry, or set image.pullPolicy=Never if it is already on every node" $image) }}
{{- end }}
{{- end }}
{{- end }}
{{- define "curve-csi.podCommon" -}}
enableServiceLinks: false
{{- with .root.Values.global.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .part.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .part.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .part.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .part.affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- define "curve-csi.kubeletMounts" -}}
- {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
{{- range $index, $dir := .Values.otherKubeletDirs }}
{{- if eq $dir $.Values.kubeletDir }}{{ fail (printf "otherKubeletDirs contains %s, which is already kubeletDir. Remove it from otherKubeletDirs" $dir) }}{{ end }}
- {name: kubelet-{{ $index }}, mountPath: {{ $dir }}, mountPropagation: Bidirectional}
{{- end }}
{{- end }}
{{- /* A single kubelet directory must already exist, so a wrong path keeps the pod from starting with an event
       that names it. */ -}}
{{- define "curve-csi.kubeletVolumes" -}}
- name: kubelet
  hostPath: {path: {{ .Values.kubeletDir }}, type: {{ if .Values.otherKubeletDirs }}DirectoryOrCreate{{ else }}Directory{{ end }}}
{{- range $index, $dir := .Values.otherKubeletDirs }}
- name: kubelet-{{ $index }}
  hostPath: {path: {{ $dir }}, type: DirectoryOrCreate}
{{- end }}
{{- end }}
{{- /* The names of the ports that serve metrics. A sidecar's port has the name of its container. */ -}}
{{- define "curve-csi.metricsPorts" -}}
http fs-http
{{- if .Values.metrics.podMonitor.enabled }} provisioner attacher snapshotter resizer fs-provisioner fs-snapshotter fs-resizer{{ end }}
{{- end }}
{{- define "curve-csi.sidecar" -}}
{{- $sidecar := index .root.Values.sidecars .name -}}
- name: {{ .prefix }}{{ .name }}
  image: {{ include "curve-csi.imageName" (dict "root" .root "image" $sidecar.image) }}
  imagePullPolicy: {{ .root.Values.sidecars.pullPolicy }}
  args:
  - --csi-address=/csi/csi.sock
  - --v={{ .root.Values.sidecars.logLevel }}
  - --timeout={{ .root.Values.sidecars.timeout }}
  - --leader-election
  - --leader-election-namespace=$(NAMESPACE)
  - --retry-interval-start=500ms
  - --retry-interval-max=30s
  {{- range .args }}
  - {{ . }}
  {{- end }}
  {{- /* The containers of a pod share their ports, so only the first driver's sidecar gets an address from extraArgs. */}}
  {{- $previous := "" }}
  {{- $flag := "^--?(http-endpoint|metrics-address)" }}
  {{- $listens := false }}
  {{- range $sidecar.extraArgs }}
  {{- if not (and $.prefix (or (regexMatch $flag (toString .)) (regexMatch (print $flag "$") $previous))) }}
  {{- $listens = or $listens (regexMatch $flag (toString .)) }}
  - {{ . | quote }}
  {{- end }}
  {{- $previous = toString . }}
  {{- end }}
  {{- if and .root.Values.metrics.podMonitor.enabled (not $listens) }}
  {{- $port := add (get (dict "provisioner" 9830 "attacher" 9831 "snapshotter" 9832 "resizer" 9833) .name) (empty .prefix | ternary 0 4) }}
  - --http-endpoint=:{{ $port }}
  ports:
  - {name: {{ .prefix }}{{ .name }}, containerPort: {{ $port }}}
  {{- end }}
  # csi-provisioner needs POD_NAME and NAMESPACE to publish capacity. extraArgs may refer to all three variables.
  env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  - name: POD_NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  resources: {{- toYaml $sidecar.resources | nindent 4 }}
  securityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
  volumeMounts:
  - {name: {{ .prefix }}socket, mountPath: /csi}
{{- end }}
{{- /* The volume sources of the client configuration. Takes a dict with "root" and "secret" (admin or client).
       The client Secret no longer contains a certificate once every node has its own. */ -}}
{{- define "curve-csi.clientSources" -}}
- configMap:
    name: {{ .root.Values.cluster.name }}-client
    items: [{key: client.yaml, path: client.yaml}]
# This Secret does not exist if the cluster runs without TLS.
- secret:
    name: {{ .root.Values.cluster.name }}-{{ .secret }}-tls
    optional: true
    items:
    - {key: ca.crt, path: tls/ca.crt}
    - {key: tls.crt, path: tls/tls.crt}
    - {key: tls.key, path: tls/tls.key}
{{- end }}
{{- /* The arguments for the one container of the node plugin that requests the node's certificate. */ -}}
{{- define "curve-csi.certificateArgs" -}}
- --client=/etc/curve/client.yaml
- --certificate-signer=operator.curve.io/{{ .Release.Namespace }}.{{ .Values.cluster.name }}
- --certificate-dir={{ include "curve-csi.dataDir" $ }}/certificate
{{- end }}
{{- /* A YAML map from kind to name for each enabled driver. Both are enabled if reused values lack `drivers`. */ -}}
{{- define "curve-csi.drivers" -}}
{{- $on := .Values.drivers | default dict -}}
{{- $names := dict "block" .Values.driverName "fs" (printf "fs.%s" (trimPrefix "block." .Values.driverName)) -}}
{{- range $kind := list "block" "fs" }}
{{- if eq (toString (get $on $kind)) "false" }}{{ $_ := unset $names $kind }}{{ end }}
{{- end }}
{{- if not $names }}{{ fail "drivers.block and drivers.fs are both false. Enable at least one of them" }}{{ end }}
{{- toYaml $names }}
{{- end }}
{{- /* The seconds without heartbeats after which a node is lost, or empty if this is disabled. The result is 30
       if reused values lack `nodeLoss`. */ -}}
{{- define "curve-csi.nodeLossAfter" -}}
{{- $given := .Values.nodeLoss | default dict -}}
{{- if ne (toString (get $given "enabled")) "false" }}{{ get $given "afterSeconds" | default 30 | int }}{{ end }}
{{- end }}

{{- /* The NetworkPolicy rule for metrics. It is omitted for an empty list, because an empty `from` would admit
       everyone. The default is repeated here for `--reuse-values` from an earlier release. */}}
{{- define "curve-csi.scrapers" -}}
{{- $default := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" "monitoring")) }}
{{- with dig "metricsFrom" (list $default) .Values.networkPolicy }}
- from: {{- toYaml . | nindent 2 }}
  ports:
  {{- range include "curve-csi.metricsPorts" $ | splitList " " }}
  - port: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The data directory of a volume host's DaemonSet. */ -}}
{{- define "curve-csi.dataDirOf" -}}
{{- range dig "spec" "template" "spec" "volumes" list . }}
{{- if and (eq .name "data") .hostPath }}{{ clean .hostPath.path }}{{ end }}
{{- end }}
{{- end }}
{{- /* The directory on the nodes. An installed release keeps its directory, because its volumes are attached there. */ -}}
{{- define "curve-csi.dataDir" -}}
{{- if .Values.dataDir }}{{ .Values.dataDir }}
{{- else }}
{{- $installed := include "curve-csi.dataDirOf" (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-volumehost") }}
{{- $suffix := ternary "" (printf "-%s" .Values.driverName) (eq .Values.driverName "block.csi.curve.io") }}
{{- $installed | default (printf "/var/lib/curve%s" $suffix) }}
{{- end }}
{{- end }}
{{- /* Fails if a release in another namespace uses the same directory. An installed release can always keep its own. */ -}}
{{- define "curve-csi.checkDataDir" -}}
{{- $dir := clean (include "curve-csi.dataDir" .) }}
{{- if ne $dir (include "curve-csi.dataDirOf" (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-volumehost")) }}
{{- range (lookup "apps/v1" "DaemonSet" "" "").items }}
{{- if and (eq .metadata.name "curve-volumehost") (eq $dir (include "curve-csi.dataDirOf" .)) }}
{{- fail (printf "dataDir %s is used by the release of curve-csi in the namespace %s. Two releases cannot share a directory: set another dataDir" $dir .metadata.namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* "true" if the chart creates the service accounts. Release 0.1.0 called the value serviceAccounts, which is still
       accepted. */ -}}
{{- define "curve-csi.createAccounts" -}}
{{- $given := list (.Values.serviceAccount | default dict).create (.Values.serviceAccounts | default dict).create }}
{{- if not (has false $given) }}true{{ end }}
{{- end }}

{{- /* Fails if an upgrade would remove a driver of this release while a PVC uses it. Takes a dict with "root" and
       "kept", the list of the driver names that remain. */ -}}
{{- define "curve-csi.checkRemovedDrivers" -}}
{{- if .root.Release.IsUpgrade }}
{{- range $driver := (lookup "storage.k8s.io/v1" "CSIDriver" "" "").items }}
{{- $own := not (include "curve-csi.isForeign" (dict "root" $.root "found" $driver)) }}
{{- $curve := hasPrefix "curve-csi-" (dig "metadata" "labels" "helm.sh/chart" "" $driver) }}
{{- if and $own $curve (not (has $driver.metadata.name $.kept)) }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if and (eq (dig "spec" "csi" "driver" "" .) $driver.metadata.name) (eq (dig "status" "phase" "" .) "Bound") }}
{{- fail (printf "cannot remove the driver %s: PVC %s/%s uses it. Restore the values, or delete the driver's PVCs first" $driver.metadata.name .spec.claimRef.namespace .spec.claimRef.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

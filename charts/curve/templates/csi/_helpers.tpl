{{- define "curve.csi.labels" -}}
app.kubernetes.io/name: curve-csi
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "curve.chart" . }}
{{- end }}
{{- define "curve.csi.selector" -}}
app.kubernetes.io/name: curve-csi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- /* The labels of one component's pods, which also select them. Takes the root context and the component. */ -}}
{{- define "curve.csi.podLabels" -}}
{{ include "curve.csi.selector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}
{{- /* curve.podCommon for a DaemonSet, whose pods also avoid compromised nodes. They tolerate every taint, and through a
       pod, the node's kubelet could get new service account tokens and read the new image pull Secrets. */ -}}
{{- define "curve.csi.daemonPodCommon" -}}
{{- $part := deepCopy .part }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $terms := ($part.affinity | default dict).nodeAffinity | default dict | dig $required "nodeSelectorTerms" list | default (list dict) }}
{{- $trusted := dict "key" "node-restriction.kubernetes.io/curve-compromised" "operator" "DoesNotExist" }}
{{- /* A node needs to match only one term, so each gets the condition. */}}
{{- range $terms }}{{ $_ := set . "matchExpressions" (append (.matchExpressions | default list) $trusted) }}{{ end }}
{{- $affinity := dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms)) }}
{{- include "curve.podCommon" (dict "root" .root "part" (mergeOverwrite $part (dict "affinity" $affinity))) }}
{{- end }}
{{- /* The reference of a sidecar image. Takes a dict with "root" and "image" (registry, repository, tag, digest).
       imageRegistry overrides the image's registry. */ -}}
{{- define "curve.csi.imageName" -}}
{{- $registry := .root.Values.imageRegistry | default .image.registry -}}
{{- if $registry }}{{ $registry }}/{{ end }}{{ .image.repository }}:
{{- include "curve.tagAndDigest" (list .image.tag .image.digest) }}
{{- end }}
{{- define "curve.csi.kubeletMounts" -}}
- {name: kubelet, mountPath: {{ .Values.csi.kubeletDir }}, mountPropagation: Bidirectional}
{{- range $index, $dir := .Values.csi.otherKubeletDirs }}
{{- if eq $dir $.Values.csi.kubeletDir }}{{ fail (printf "csi.otherKubeletDirs contains %s, which is already csi.kubeletDir. Remove it from that list" $dir) }}{{ end }}
- {name: kubelet-{{ $index }}, mountPath: {{ $dir }}, mountPropagation: Bidirectional}
{{- end }}
{{- end }}
{{- /* A single kubelet directory must already exist, so a wrong path keeps the pod from starting with an event
       that names it. */ -}}
{{- define "curve.csi.kubeletVolumes" -}}
- name: kubelet
  hostPath: {path: {{ .Values.csi.kubeletDir }}, type: {{ if .Values.csi.otherKubeletDirs }}DirectoryOrCreate{{ else }}Directory{{ end }}}
{{- range $index, $dir := .Values.csi.otherKubeletDirs }}
- name: kubelet-{{ $index }}
  hostPath: {path: {{ $dir }}, type: DirectoryOrCreate}
{{- end }}
{{- end }}
{{- /* The names of the ports that serve metrics. A sidecar's port has the name of its container. */ -}}
{{- define "curve.csi.metricsPorts" -}}
http
{{- if .Values.metrics.podMonitor.enabled }} provisioner attacher snapshotter resizer fs-provisioner fs-snapshotter fs-resizer{{ end }}
{{- end }}
{{- define "curve.csi.sidecar" -}}
{{- $sidecar := index .root.Values.csi.sidecars .name -}}
- name: {{ .prefix }}{{ .name }}
  image: {{ include "curve.csi.imageName" (dict "root" .root "image" $sidecar.image) }}
  imagePullPolicy: {{ .root.Values.csi.sidecars.pullPolicy }}
  args:
  - --csi-address=/csi/csi.sock
  - --v={{ .root.Values.csi.sidecars.logLevel }}
  - --timeout={{ .root.Values.csi.sidecars.timeout }}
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
  # csi-provisioner needs POD_NAME and NAMESPACE to publish capacity. extraArgs may refer to both.
  env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  # A sidecar mostly waits. With more threads, each of its timers wakes several of them.
  - {name: GOMAXPROCS, value: "1"}
  resources: {{- toYaml $sidecar.resources | nindent 4 }}
  securityContext: {{- include "curve.restrictedContainer" . | nindent 4 }}
  volumeMounts:
  - {name: {{ .prefix }}socket, mountPath: /csi}
{{- end }}
{{- /* The volume sources of the client configuration. The Secret contains only the CA, because the pods request their
       certificates from the operator. The chart must mount no Secret with a key, whose name changes after a leak. */ -}}
{{- define "curve.csi.clientSources" -}}
- configMap:
    name: {{ .Values.cluster.name }}-client
    items: [{key: client.yaml, path: client.yaml}]
- configMap:
    name: {{ .Values.cluster.name }}-client
    optional: true
    items: [{key: tls-mode, path: tls/tls-mode}]
# The Secret lacks two of these keys.
- secret:
    name: {{ .Values.cluster.name }}-client-tls
    optional: true
    items:
    - {key: ca.crt, path: tls/ca.crt}
    - {key: tls.crt, path: tls/tls.crt}
    - {key: tls.key, path: tls/tls.key}
{{- end }}
{{- /* The arguments that give each enabled driver its name and its socket. */ -}}
{{- define "curve.csi.driverArgs" -}}
{{- $drivers := include "curve.csi.drivers" . | fromYaml -}}
- --endpoint=unix:///csi/csi.sock
- --driver-name={{ $drivers.block | default $drivers.fs }}
{{- if not $drivers.block }}
- --kind=fs
{{- else if $drivers.fs }}
- --fs-endpoint=unix:///fs-csi/csi.sock
- --fs-driver-name={{ $drivers.fs }}
{{- end }}
{{- end }}
{{- /* A YAML map from kind to name for each enabled driver. */ -}}
{{- define "curve.csi.drivers" -}}
{{- $names := dict "block" .Values.csi.driverName "fs" (printf "fs.%s" (trimPrefix "block." .Values.csi.driverName)) -}}
{{- range $kind := list "block" "fs" }}
{{- if not (get $.Values.csi.drivers $kind) }}{{ $_ := unset $names $kind }}{{ end }}
{{- end }}
{{- if not $names }}{{ fail "csi.drivers.block and csi.drivers.fs are both false. Enable at least one of them" }}{{ end }}
{{- toYaml $names }}
{{- end }}

{{- /* The data directory of a volume host's DaemonSet. */ -}}
{{- define "curve.csi.dataDirOf" -}}
{{- range dig "spec" "template" "spec" "volumes" list . }}
{{- if and (eq .name "data") .hostPath }}{{ clean .hostPath.path }}{{ end }}
{{- end }}
{{- end }}
{{- /* The directory on the nodes. An installed release keeps its directory, because its volumes are attached there. */ -}}
{{- define "curve.csi.dataDir" -}}
{{- if .Values.csi.dataDir }}{{ .Values.csi.dataDir }}
{{- else }}
{{- $installed := include "curve.csi.dataDirOf" (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-volumehost") }}
{{- $suffix := ternary "" (printf "-%s" .Values.csi.driverName) (eq .Values.csi.driverName "block.csi.curve.io") }}
{{- $installed | default (printf "/var/lib/curve%s" $suffix) }}
{{- end }}
{{- end }}
{{- /* Fails if a release in another namespace uses the same directory. An installed release can always keep its own. */ -}}
{{- define "curve.csi.checkDataDir" -}}
{{- $dir := clean (include "curve.csi.dataDir" .) }}
{{- if ne $dir (include "curve.csi.dataDirOf" (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-volumehost")) }}
{{- /* Any tenant can create a DaemonSet of this name, so the releases are found through their ClusterRoleBindings. */}}
{{- range (lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" "").items }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "curve-csi" }}
{{- range .subjects }}
{{- if and .namespace (eq $dir (include "curve.csi.dataDirOf" (lookup "apps/v1" "DaemonSet" .namespace "curve-volumehost"))) }}
{{- fail (printf "csi.dataDir %s is used by the release in the namespace %s. Two releases cannot share a directory: set another csi.dataDir" $dir .namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Fails if an upgrade would remove a driver of this release while a PVC uses it. Takes a dict with "root" and
       "kept", the list of the driver names that remain. */ -}}
{{- define "curve.csi.checkRemovedDrivers" -}}
{{- if .root.Release.IsUpgrade }}
{{- range $driver := (lookup "storage.k8s.io/v1" "CSIDriver" "" "").items }}
{{- $own := not (include "curve.csi.isForeign" (dict "root" $.root "found" $driver)) }}
{{- if and $own (not (has $driver.metadata.name $.kept)) }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if and (eq (dig "spec" "csi" "driver" "" .) $driver.metadata.name) (eq (dig "status" "phase" "" .) "Bound") }}
{{- fail (printf "cannot remove the driver %s: PVC %s/%s uses it. Restore the values, or delete the driver's PVCs first" $driver.metadata.name .spec.claimRef.namespace .spec.claimRef.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* "true" if the block driver serves local volumes, and otherwise empty. */}}
{{- define "curve.csi.localVolumes" -}}
{{- $local := .Values.csi.localVolumes }}
{{- range (.Values.cluster.spec.storage).pools }}{{ $local = or $local .local }}{{ end }}
{{- if $local }}true{{ end }}
{{- end }}

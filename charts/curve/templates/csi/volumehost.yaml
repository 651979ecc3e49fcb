{{- if .Values.csi.enabled }}
# The volume host starts and supervises the data processes of this node. In an update, the old pod keeps running until
# the new one has taken them over. After a crash, the new pod gets the FUSE connections from the keeper.
{{- include "curve.csi.checkDataDir" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: curve-volumehost
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
data:
  volumehost.yaml: |
    {{- $config := dict "root" (printf "%s/volumehost" (include "curve.csi.dataDir" $)) "node" "set-by-CURVE_NODE" "client" "/etc/curve/client.yaml" "http" (printf "0.0.0.0:%d" (int .Values.csi.volumehost.httpPort)) "log_level" .Values.csi.logLevel }}
    {{- with .Values.csi.volumehost.fileCache }}{{ $_ := set $config "file_cache" . }}{{ end }}
    {{- if not .Values.csi.volumehost.writeBehind }}{{ $_ := set $config "write_behind" false }}{{ end }}
    {{- /* Kubernetes accepts maxSurge or maxUnavailable, but not both. A handover needs maxSurge, so that both
           pods run at once. */}}
    {{- $strategy := deepCopy .Values.csi.volumehost.updateStrategy }}
    {{- $rolling := $strategy.rollingUpdate | default dict }}
    {{- $none := list "0" "0%" }}
    {{- if ne $strategy.type "RollingUpdate" }}{{ $_ := unset $strategy "rollingUpdate" }}
    {{- else if not (has (toString ($rolling.maxUnavailable | default 0)) $none) }}{{ $_ := set $rolling "maxSurge" 0 }}
    {{- else if not (has (toString ($rolling.maxSurge | default 0)) $none) }}{{ $_ := set $config "hand_over" 120 }}
    {{- end }}
    {{- $config = mergeOverwrite (deepCopy $config) .Values.csi.volumehost.config }}
    {{- toYaml $config | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-volumehost
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "curve.csi.podLabels" (list . "volumehost") | nindent 6 }}
  updateStrategy: {{- toYaml $strategy | nindent 4 }}
  template:
    metadata:
      labels: {{- include "curve.csi.podLabels" (list . "volumehost") | nindent 8 }}
      annotations:
        checksum/config: {{ toYaml $config | sha256sum }}
        {{- with .Values.csi.volumehost.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with .Values.csi.volumehost.serviceAccountName | default (and .Values.csi.serviceAccount.create "curve-volumehost") }}
      serviceAccountName: {{ . }}
      {{- end }}
      automountServiceAccountToken: false
      {{- include "curve.csi.daemonPodCommon" (dict "root" . "part" .Values.csi.volumehost) | nindent 6 }}
      # The volume host must see the processes that hold a volume's device or mount.
      hostPID: true
      terminationGracePeriodSeconds: {{ add 30 (int ($config.hand_over | default 0)) }}
      containers:
      - name: volumehost
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-volumehost, --config, /etc/curve/volumehost.yaml]
        env:
        - name: CURVE_NODE
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        - name: CURVE_MEMORY_REQUEST
          valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: "1"}}
        # The node plugin stores this node's certificate here.
        - name: CURVE_NODE_CERTIFICATE_DIR
          value: {{ include "curve.csi.dataDir" $ }}/certificate
        # This lets `curve volume ...` commands in this pod find the volume host.
        - name: CURVE_VOLUMEHOST
          value: {{ include "curve.csi.dataDir" $ }}/volumehost/host.sock
        {{- with .Values.csi.volumehost.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
        ports:
        - {name: http, containerPort: {{ .Values.csi.volumehost.httpPort }}}
        {{- include "curve.probes" (dict "startupSeconds" 120 "readinessPeriod" 3) | nindent 8 }}
        {{- $memory := printf "%dMi" (add 128 (mul 64 (int .Values.csi.volumehost.expectedVolumes))) }}
        {{- $resources := deepCopy (.Values.csi.volumehost.resources | default dict) }}
        resources: {{- toYaml (merge $resources (dict "requests" (dict "memory" $memory))) | nindent 10 }}
        securityContext:
          privileged: true
          runAsUser: 0
          runAsGroup: 0
        volumeMounts:
        - {name: data, mountPath: {{ include "curve.csi.dataDir" $ }}, mountPropagation: Bidirectional}
        {{- include "curve.csi.kubeletMounts" . | nindent 8 }}
        - {name: dev, mountPath: /dev}
        - {name: sockets, mountPath: /run/curve/sockets, readOnly: true}
        - {name: config, mountPath: /etc/curve, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.csi.volumehost.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
      - name: data
        hostPath: {path: {{ include "curve.csi.dataDir" $ }}, type: DirectoryOrCreate}
      {{- include "curve.csi.kubeletVolumes" . | nindent 6 }}
      - name: dev
        hostPath: {path: /dev, type: Directory}
      # The chunkservers and metaservers on this node put their Unix sockets here.
      - name: sockets
        hostPath: {path: /run/curve/{{ .Release.Namespace }}/{{ .Values.cluster.name }}, type: DirectoryOrCreate}
      - {name: tmp, emptyDir: {}}
      {{- with .Values.csi.volumehost.extraVolumes }}{{ toYaml . | nindent 6 }}{{ end }}
      - name: config
        projected:
          defaultMode: 0440
          sources:
          - configMap: {name: curve-volumehost}
          {{- include "curve.csi.clientSources" . | nindent 10 }}
{{- end }}

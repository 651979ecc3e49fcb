{{- if .Values.csi.enabled }}
# The CSI node plugins, with one container for both drivers. They are stateless and can restart at any time, because the
# data processes run in the volume host's pod.
{{- $drivers := include "curve.csi.drivers" . | fromYaml }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-csi-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "curve.csi.podLabels" (list . "node") | nindent 6 }}
  updateStrategy: {{- toYaml .Values.csi.node.updateStrategy | nindent 4 }}
  template:
    metadata:
      labels: {{- include "curve.csi.podLabels" (list . "node") | nindent 8 }}
      {{- with .Values.csi.node.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: curve-csi-node
      {{- include "curve.csi.daemonPodCommon" (dict "root" . "part" .Values.csi.node) | nindent 6 }}
      containers:
      - name: driver
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-csi, node]
        args:
        {{- include "curve.csi.driverArgs" . | nindent 8 }}
        - --volumehost={{ include "curve.csi.dataDir" $ }}/volumehost/host.sock
        - --node-id=$(NODE_NAME)
        - --mounts-dir={{ include "curve.csi.dataDir" $ }}/filesystems
        - --max-volumes={{ .Values.csi.node.maxVolumes | default 0 }}
        - --registration-dir=/registration
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - --registration-dir=/registration-{{ $index }}
        {{- end }}
        - --kubelet-dir={{ .Values.csi.kubeletDir }}
        - --client=/etc/curve/client.yaml
        - --certificate-signer=operator.curve.io/{{ .Release.Namespace }}.{{ .Values.cluster.name }}
        - --certificate-dir={{ include "curve.csi.dataDir" $ }}/certificate
        - --http=0.0.0.0:{{ .Values.csi.node.httpPort }}
        {{- if $drivers.block }}
        {{- if include "curve.csi.localVolumes" $ }}
        - --local-volumes
        {{- end }}
        - --trim-interval={{ mul .Values.csi.node.trimIntervalHours 3600 }}
        - --trim-state={{ include "curve.csi.dataDir" $ }}/trim.json
        - --ownership-port={{ add .Values.csi.node.httpPort 2 }}
        {{- end }}
        - --log-level={{ .Values.csi.logLevel }}
        env:
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        ports:
        - {name: http, containerPort: {{ .Values.csi.node.httpPort }}}
        {{- if $drivers.block }}
        - {name: ownership, containerPort: {{ add .Values.csi.node.httpPort 2 }}}
        {{- end }}
        {{- include "curve.probes" (dict "startupSeconds" 300 "readinessPeriod" 5) | nindent 8 }}
        resources: {{- toYaml .Values.csi.node.resources | nindent 10 }}
        securityContext:
          privileged: true
          runAsUser: 0
          runAsGroup: 0
        volumeMounts:
        - {name: plugin, mountPath: /csi}
        {{- if eq (len $drivers) 2 }}
        - {name: fs-plugin, mountPath: /fs-csi}
        {{- end }}
        - {name: registration, mountPath: /registration}
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - {name: registration-{{ $index }}, mountPath: "/registration-{{ $index }}"}
        {{- end }}
        {{- include "curve.csi.kubeletMounts" . | nindent 8 }}
        - {name: data, mountPath: {{ include "curve.csi.dataDir" $ }}, mountPropagation: Bidirectional}
        - {name: dev, mountPath: /dev}
        - {name: config, mountPath: /etc/curve, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      volumes:
      - name: plugin
        hostPath: {path: "{{ .Values.csi.kubeletDir }}/plugins/{{ $drivers.block | default $drivers.fs }}", type: DirectoryOrCreate}
      {{- if eq (len $drivers) 2 }}
      - name: fs-plugin
        hostPath: {path: "{{ .Values.csi.kubeletDir }}/plugins/{{ $drivers.fs }}", type: DirectoryOrCreate}
      {{- end }}
      - name: registration
        hostPath: {path: "{{ .Values.csi.kubeletDir }}/plugins_registry", type: DirectoryOrCreate}
      {{- range $index, $dir := .Values.csi.otherKubeletDirs }}
      - name: registration-{{ $index }}
        hostPath: {path: "{{ $dir }}/plugins_registry", type: DirectoryOrCreate}
      {{- end }}
      {{- include "curve.csi.kubeletVolumes" . | nindent 6 }}
      - name: data
        hostPath: {path: {{ include "curve.csi.dataDir" $ }}, type: DirectoryOrCreate}
      - name: dev
        hostPath: {path: /dev, type: Directory}
      - {name: tmp, emptyDir: {}}
      - name: config
        projected:
          defaultMode: 0440
          sources:
          {{- include "curve.csi.clientSources" . | nindent 10 }}
{{- end }}

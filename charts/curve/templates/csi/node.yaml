{{- if .Values.csi.enabled }}
# The CSI node plugins, with one container for each driver. They are stateless and can restart at any time, because the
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
    matchLabels:
      {{- include "curve.csi.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  updateStrategy: {{- toYaml .Values.csi.node.updateStrategy | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "curve.csi.selector" . | nindent 8 }}
        app.kubernetes.io/component: node
      {{- with .Values.csi.node.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: curve-csi-node
      {{- include "curve.csi.podCommon" (dict "root" . "part" .Values.csi.node) | nindent 6 }}
      containers:
      {{- if $drivers.block }}
      - name: driver
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-csi, node]
        args:
        - --endpoint=unix:///csi/csi.sock
        - --driver-name={{ .Values.csi.driverName }}
        - --volumehost={{ include "curve.csi.dataDir" $ }}/volumehost/host.sock
        - --node-id=$(NODE_NAME)
        - --max-volumes={{ .Values.csi.node.maxVolumes | default 0 }}
        - --registration-dir=/registration
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - --registration-dir=/registration-{{ $index }}
        {{- end }}
        - --kubelet-dir={{ .Values.csi.kubeletDir }}
        {{- include "curve.csi.certificateArgs" . | nindent 8 }}
        - --http=0.0.0.0:{{ .Values.csi.node.httpPort }}
        - --ownership-port={{ add .Values.csi.node.httpPort 2 }}
        - --log-level={{ .Values.csi.logLevel }}
        env:
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        ports:
        - {name: http, containerPort: {{ .Values.csi.node.httpPort }}}
        - {name: ownership, containerPort: {{ add .Values.csi.node.httpPort 2 }}}
        startupProbe:
          httpGet: {path: /healthz, port: http}
          periodSeconds: 1
          failureThreshold: 300
        livenessProbe:
          httpGet: {path: /healthz, port: http}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {path: /readyz, port: http}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{- toYaml .Values.csi.node.resources | nindent 10 }}
        securityContext:
          privileged: true
        volumeMounts:
        - {name: plugin, mountPath: /csi}
        - {name: registration, mountPath: /registration}
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - {name: registration-{{ $index }}, mountPath: "/registration-{{ $index }}"}
        {{- end }}
        {{- include "curve.csi.kubeletMounts" . | nindent 8 }}
        - {name: data, mountPath: {{ include "curve.csi.dataDir" $ }}, mountPropagation: HostToContainer}
        - {name: dev, mountPath: /dev}
        - {name: config, mountPath: /etc/curve, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      {{- end }}
      {{- if $drivers.fs }}
      - name: fs-driver
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-csi, node]
        args:
        - --endpoint=unix:///csi/csi.sock
        - --kind=fs
        - --driver-name={{ $drivers.fs }}
        - --volumehost={{ include "curve.csi.dataDir" $ }}/volumehost/host.sock
        - --node-id=$(NODE_NAME)
        - --mounts-dir={{ include "curve.csi.dataDir" $ }}/filesystems
        - --registration-dir=/registration
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - --registration-dir=/registration-{{ $index }}
        {{- end }}
        - --kubelet-dir={{ .Values.csi.kubeletDir }}
        {{- if not $drivers.block }}{{ include "curve.csi.certificateArgs" . | nindent 8 }}{{ end }}
        - --http=0.0.0.0:{{ add1 .Values.csi.node.httpPort }}
        - --log-level={{ .Values.csi.logLevel }}
        env:
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        ports:
        - {name: fs-http, containerPort: {{ add1 .Values.csi.node.httpPort }}}
        startupProbe:
          httpGet: {path: /healthz, port: fs-http}
          periodSeconds: 1
          failureThreshold: 300
        livenessProbe:
          httpGet: {path: /healthz, port: fs-http}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {path: /readyz, port: fs-http}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{- toYaml .Values.csi.node.resources | nindent 10 }}
        securityContext:
          privileged: true
        volumeMounts:
        - {name: fs-plugin, mountPath: /csi}
        - {name: registration, mountPath: /registration}
        {{- range $index, $_ := .Values.csi.otherKubeletDirs }}
        - {name: registration-{{ $index }}, mountPath: "/registration-{{ $index }}"}
        {{- end }}
        {{- include "curve.csi.kubeletMounts" . | nindent 8 }}
        - {name: data, mountPath: {{ include "curve.csi.dataDir" $ }}, mountPropagation: Bidirectional}
        - {name: config, mountPath: /etc/curve, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      {{- end }}
      volumes:
      {{- if $drivers.block }}
      - name: plugin
        hostPath: {path: "{{ .Values.csi.kubeletDir }}/plugins/{{ .Values.csi.driverName }}", type: DirectoryOrCreate}
      {{- end }}
      {{- if $drivers.fs }}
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
          {{- include "curve.csi.clientSources" (dict "root" . "secret" "client") | nindent 10 }}
{{- end }}

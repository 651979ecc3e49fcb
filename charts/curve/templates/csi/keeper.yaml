{{- if .Values.csi.enabled }}
# The keeper holds the FUSE descriptors of this node's mounts. It does nothing else, needs no network, and should not be
# restarted.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-keeper
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "curve.csi.selector" . | nindent 6 }}
      app.kubernetes.io/component: keeper
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels:
        {{- include "curve.csi.selector" . | nindent 8 }}
        app.kubernetes.io/component: keeper
      {{- with .Values.csi.keeper.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      {{- include "curve.csi.podCommon" (dict "root" . "part" .Values.csi.keeper) | nindent 6 }}
      terminationGracePeriodSeconds: 5
      containers:
      - name: keeper
        image: {{ .Values.csi.keeper.image | default (include "curve.image" .) }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-keeper, --socket, "{{ include "curve.csi.dataDir" $ }}/volumehost/keeper.sock"]
        resources: {{- toYaml .Values.csi.keeper.resources | nindent 10 }}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
          # SELinux denies other container types access to a host directory.
          seLinuxOptions: {type: spc_t}
        volumeMounts:
        - {name: sockets, mountPath: "{{ include "curve.csi.dataDir" $ }}/volumehost"}
      volumes:
      - name: sockets
        hostPath: {path: "{{ include "curve.csi.dataDir" $ }}/volumehost", type: DirectoryOrCreate}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-keeper
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "curve.csi.selector" . | nindent 6 }}
      app.kubernetes.io/component: keeper
  policyTypes: [Ingress, Egress]
---
# Only metrics scrapers and the dashboard may connect, apart from the kubelet, which always can.
# Egress is not restricted.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-csi
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "curve.csi.selector" . | nindent 6 }}
    matchExpressions:
    - {key: app.kubernetes.io/component, operator: In, values: [controller, node, snapshot-controller, volumehost]}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: http}]
    from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: curve
          app.kubernetes.io/instance: {{ .Values.cluster.name | quote }}
          app.kubernetes.io/component: dashboard
  {{- include "curve.csi.scrapers" . | trim | nindent 2 }}
{{- end }}
{{- if .Values.metrics.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: curve-csi
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.csi.labels" . | nindent 4 }}
    {{- with .Values.metrics.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "curve.csi.selector" . | nindent 6 }}
  podMetricsEndpoints:
  {{- range include "curve.csi.metricsPorts" . | splitList " " }}
  - port: {{ . }}
    interval: {{ $.Values.metrics.podMonitor.interval }}
    # The label namespace of a series describes a PVC, not the pod that reports on it.
    honorLabels: true
    relabelings:
    - {targetLabel: curve_cluster, replacement: "{{ $.Release.Namespace }}/{{ $.Values.cluster.name }}"}
    - {targetLabel: component, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]}
    - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
  {{- end }}
{{- end }}
{{- end }}

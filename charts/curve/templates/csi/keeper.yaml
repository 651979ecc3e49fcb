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
    matchLabels: {{- include "curve.csi.podLabels" (list . "keeper") | nindent 6 }}
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{- include "curve.csi.podLabels" (list . "keeper") | nindent 8 }}
      {{- with .Values.csi.keeper.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      {{- include "curve.csi.daemonPodCommon" (dict "root" . "part" .Values.csi.keeper) | nindent 6 }}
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
    matchLabels: {{- include "curve.csi.podLabels" (list . "keeper") | nindent 6 }}
  policyTypes: [Ingress, Egress]
---
# Only metrics scrapers, the dashboard and the operator may connect, apart from the kubelet, which always can.
# The operator queries /credentials while it replaces them. Egress is not restricted.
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
    - {{ include "curve.operatorPeer" . }}
  {{- include "curve.scrapers" (list . (include "curve.csi.metricsPorts" .)) | trim | nindent 2 }}
{{- end }}
{{- $ports := include "curve.csi.metricsPorts" . }}
{{- include "curve.podMonitor" (dict "root" . "part" "csi" "name" "curve-csi" "selector" (include "curve.csi.selector" .) "ports" $ports) }}
{{- end }}

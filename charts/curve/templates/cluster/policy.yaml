{{- if .Values.cluster.enabled }}
{{- if .Values.networkPolicy.enabled }}
{{- $operator := include "curve.operatorPeer" . | fromJson }}
{{- $driver := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "curve-csi")) }}
{{- $clients := concat (list $operator $driver) (.Values.networkPolicy.clientsFrom | default list) }}
{{- $stores := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "curve-objectserver" "operator.curve.io/cluster" .Values.cluster.name)) }}
{{- $clients = append $clients $stores }}
{{- $own := dict "app.kubernetes.io/name" "curve" "app.kubernetes.io/instance" .Values.cluster.name }}
{{- $dashboard := dict "podSelector" (dict "matchLabels" (merge (dict "app.kubernetes.io/component" "dashboard") $own)) }}
# Ports are referenced by name, because the CurveCluster sets their numbers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Values.cluster.name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.cluster.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ toJson $own }}
  policyTypes: [Ingress]
  ingress:
  # These are the ports of the MDS, the chunkservers, the metaservers and the snapshotclone service. Each
  # further process of a chunkserver has a numbered data port.
  - ports: [{port: rpc}, {port: data}{{ range untilStep 2 9 1 }}, {port: data-{{ . }}}{{ end }}]
    from:
    - podSelector:
        matchLabels: {{ toJson $own }}
        matchExpressions:
        - {key: app.kubernetes.io/component, operator: NotIn, values: [etcd, image-check, wipe]}
    {{- toYaml $clients | nindent 4 }}
  {{- with .Values.networkPolicy.restFrom }}
  - ports: [{port: rest}]
    from: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.networkPolicy.dashboardFrom }}
  - ports: [{port: web}]
    from: {{- toYaml . | nindent 4 }}
  {{- else }}
  {{- if .Values.cluster.dashboardIngress.host }}
  # The Ingress controller may run anywhere, also in a node's network. The dashboard authenticates its users.
  - ports: [{port: web}]
  {{- end }}
  {{- end }}
  # The etcd client port is closed to the CSI pods and to the pods that run on storage disks.
  - ports: [{port: client}]
    from:
    - podSelector:
        matchLabels: {{ toJson $own }}
        matchExpressions:
        - {key: app.kubernetes.io/component, operator: NotIn, values: [chunkserver, dashboard, fs-worker, image-check, metaserver, wipe]}
    - {{ toJson $operator }}
  - ports: [{port: peer}]
    from:
    - podSelector:
        matchLabels: {{ merge (dict "app.kubernetes.io/component" "etcd") $own | toJson }}
  # The operator queries /readyz to learn why a daemon is not ready, and the dashboard reads /metrics.
  - ports: [{port: http}]
    from: [{{ toJson $operator }}, {{ toJson $dashboard }}]
  {{- include "curve.scrapers" (list . "http") | trim | nindent 2 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Values.cluster.name }}-objects
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.cluster.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: curve-objectserver
      operator.curve.io/cluster: {{ .Values.cluster.name }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: data}]
    from: {{- toYaml $clients | nindent 4 }}
    - podSelector:
        matchLabels: {{ toJson $own }}
        matchExpressions:
        - {key: app.kubernetes.io/component, operator: In, values: [fs-worker, snapshotclone]}
  # The operator queries /credentials while it replaces them.
  - ports: [{port: http}]
    from: [{{ toJson $operator }}, {{ toJson $dashboard }}]
  {{- include "curve.scrapers" (list . "http") | trim | nindent 2 }}
{{- end }}
{{- $daemons := dict "app.kubernetes.io/name" "curve" "app.kubernetes.io/instance" .Values.cluster.name }}
{{- $stores := dict "app.kubernetes.io/name" "curve-objectserver" "operator.curve.io/cluster" .Values.cluster.name }}
{{- range $suffix, $selector := dict "" $daemons "-objects" $stores }}
{{- include "curve.podMonitor" (dict "root" $ "part" "cluster" "name" (print $.Values.cluster.name $suffix) "selector" (toYaml $selector) "ports" "http") }}
{{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve-cluster.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: curve
      app.kubernetes.io/instance: {{ .Values.name }}
  policyTypes: [Ingress]
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: curve
          app.kubernetes.io/instance: {{ .Values.name }}
    - namespaceSelector: {}
      podSelector:
        matchLabels: {app.kubernetes.io/name: curve-operator}
    - namespaceSelector: {}
      podSelector:
        matchLabels: {app.kubernetes.io/name: curve-csi}
  # metrics and health, by name: the resource chooses the numbers, and may give these to data ports
  - ports:
    - {port: http, protocol: TCP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Values.name }}-objects
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve-cluster.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: curve-objectserver
      operator.curve.io/cluster: {{ .Values.name }}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchExpressions:
        - {key: app.kubernetes.io/name, operator: In, values: [curve-operator, curve-csi]}
  - ports:
    - {port: http, protocol: TCP}
{{- end }}
{{- if .Values.monitoring.podMonitor.enabled }}
{{- $daemons := dict "app.kubernetes.io/name" "curve" "app.kubernetes.io/instance" .Values.name }}
{{- $stores := dict "app.kubernetes.io/name" "curve-objectserver" "operator.curve.io/cluster" .Values.name }}
{{- range $suffix, $selector := dict "" $daemons "-objects" $stores }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Values.name }}{{ $suffix }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "curve-cluster.labels" $ | nindent 4 }}
    {{- with $.Values.monitoring.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  podMetricsEndpoints:
  - port: http
    interval: {{ $.Values.monitoring.podMonitor.interval }}
{{- end }}
{{- end }}

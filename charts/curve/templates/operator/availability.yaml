{{- if .Values.operator.enabled }}
{{- if gt (int .Values.operator.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.operator.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "curve.operator.selector" . | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# Only metrics scrapers and the dashboard may connect, apart from the kubelet, which always can.
# Egress is not restricted.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.operator.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "curve.operator.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: http}]
    from:
    - podSelector:
        matchLabels: {app.kubernetes.io/name: curve, app.kubernetes.io/component: dashboard}
  {{- include "curve.scrapers" (list . "http") | trim | nindent 2 }}
{{- end }}
{{- include "curve.podMonitor" (dict "root" . "part" "operator" "name" "curve-operator" "selector" (include "curve.operator.selector" .) "ports" "http") }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
# Patroni serves its settings without a password, on the port of its probes and metrics. So does monitor.py with the
# most expensive statements.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "curve-database.labels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: 5432}]
  - ports: [{port: 8008}, {port: 8009}]
    from:
    - podSelector:
        matchLabels: {{- include "curve-database.labels" $ | nindent 10 }}
    {{- with .Values.networkPolicy.metricsFrom }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{- if .Values.csi.enabled }}
{{- if (include "curve.csi.drivers" . | fromYaml).block }}
# Pods take write ownership of shared block volumes here. Each pod reaches the plugin of its own node, so its token does
# not cross the network.
apiVersion: v1
kind: Service
metadata:
  name: curve-ownership
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  internalTrafficPolicy: Local
  selector: {{- include "curve.csi.podLabels" (list . "node") | nindent 4 }}
  ports:
  - {name: ownership, port: 80, targetPort: ownership}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-ownership
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "curve.csi.podLabels" (list . "node") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {}
    ports:
    - {port: {{ add .Values.csi.node.httpPort 2 }}}
{{- end }}
{{- end }}
{{- end }}

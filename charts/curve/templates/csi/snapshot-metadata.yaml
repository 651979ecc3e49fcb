{{- if .Values.csi.enabled }}
{{- if (include "curve.csi.snapshots" . | fromYaml).metadata }}
{{- $metadata := .Values.csi.snapshots.metadata }}
{{- $host := printf "curve-snapshot-metadata.%s.svc" .Release.Namespace }}
# Backup programs find the service for changed-block tracking under the name of the driver.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ .Values.csi.driverName }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  address: {{ $host }}:9820
  audience: {{ $host }}
  caCert: {{ required "set csi.snapshots.metadata.caCert to the issuer's certificate in PEM format" $metadata.caCert | b64enc }}
---
apiVersion: v1
kind: Service
metadata:
  name: curve-snapshot-metadata
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  selector: {{- include "curve.csi.podLabels" (list . "controller") | nindent 4 }}
  ports:
  - {name: metadata, port: 9820, targetPort: metadata}
{{- /* An empty `from` would admit everyone. */}}
{{- if and .Values.networkPolicy.enabled $metadata.clientsFrom }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-snapshot-metadata
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.csi.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "curve.csi.podLabels" (list . "controller") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - from: {{- toYaml $metadata.clientsFrom | nindent 4 }}
    ports: [{port: metadata}]
{{- end }}
{{- end }}
{{- end }}

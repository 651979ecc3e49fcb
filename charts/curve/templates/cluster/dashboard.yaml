{{- /* The operator creates the Deployment and the Service. It has no right to grant permissions or to expose them. */}}
{{- if and .Values.cluster.enabled (.Values.cluster.spec.dashboard).enabled }}
{{- $name := printf "%s-dashboard" .Values.cluster.name }}
{{- $viewer := printf "%s-viewer" $name }}
{{- range list $name $viewer }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "curve.cluster.labels" $ | nindent 4 }}
{{- end }}
{{- $holder := dict "root" . "part" "cluster" "account" $name }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s.%s" .Release.Namespace $name)) $holder) }}
# The dashboard's permissions in all namespaces. Claims, their pods and their snapshots can be in any of them.
rules:
- {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
- {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
- {apiGroups: [""], resources: [events, namespaces, nodes, persistentvolumeclaims, persistentvolumes, pods], verbs: [list]}
- {apiGroups: [storage.k8s.io], resources: [csidrivers, storageclasses, volumeattachments], verbs: [list]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses, volumesnapshots], verbs: [list]}
- {apiGroups: [operator.curve.io], resources: [curvesnapshotschedules], verbs: [list]}
{{- if (.Values.cluster.spec.dashboard.actions).enabled }}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [create, get, patch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [create]}
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" $name "namespace" .Release.Namespace) $holder) }}
rules:
- {apiGroups: [operator.curve.io], resources: [curveclusters, curvefilesystems], verbs: [get, list]}
- {apiGroups: [operator.curve.io], resources: [curvereplications], verbs: [list]}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s.%s" .Release.Namespace $viewer) "account" $viewer) $holder) }}
# What a user needs to see all pages. `kubectl curve dashboard` signs in as an account that has only this.
rules:
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
- {apiGroups: [operator.curve.io], resources: [curveclusters], resourceNames: [{{ quote .Values.cluster.name }}], verbs: [get]}
{{- $ingress := .Values.cluster.dashboardIngress }}
{{- if $ingress.host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.cluster.labels" . | nindent 4 }}
  annotations: {{ $ingress.annotations | default dict | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  # TLS is not optional, because users send their Kubernetes tokens.
  tls:
  - hosts: [{{ quote $ingress.host }}]
    secretName: {{ $ingress.tlsSecretName | default (printf "%s-ingress" $name) | quote }}
  rules:
  - host: {{ quote $ingress.host }}
    http:
      paths:
      - path: /
        pathType: Prefix
        backend:
          service: {name: {{ $name }}, port: {name: web}}
{{- end }}
{{- end }}

{{- define "curve-database.claimSpec" -}}
accessModes: [ReadWriteOncePod]
storageClassName: {{ .Values.storage.className }}
resources:
  requests: {storage: {{ quote .Values.storage.size }}}
{{- end }}

{{- /* The PVCs of fromSnapshot, which the StatefulSets find by name. Takes the context and the list of pod names. */ -}}
{{- define "curve-database.clones" -}}
{{- $root := first . }}
{{- $pods := last . }}
{{- range $pod, $snapshot := $root.Values.fromSnapshot }}
{{- if not (has $pod $pods) }}
{{- fail (printf "fromSnapshot names the pod %s, but must name one of: %s" $pod (join ", " $pods)) }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $pod }}
  labels: {{- include "curve-database.labels" $root | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  {{- include "curve-database.claimSpec" $root | nindent 2 }}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: {{ quote $snapshot }}}
{{- end }}
{{- end }}

{{- /* The volume with the certificate. It lists the keys, so that the pod's events name one that is missing. */ -}}
{{- define "curve-database.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ quote .Values.tls.secretName }}
    defaultMode: 288  # 0440
    items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
{{- end }}

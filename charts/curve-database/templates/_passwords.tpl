{{- /* A Secret with random passwords, which survives upgrades and uninstallation like the volumes. Takes the context
       and the keys. */ -}}
{{- define "curve-database.secret" -}}
{{- $root := first . }}
{{- if not $root.Values.existingSecret }}
{{- $stored := (lookup "v1" "Secret" $root.Release.Namespace $root.Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $root.Release.Name }}
  labels: {{- include "curve-database.labels" $root | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
data:
  {{- range rest . }}
  {{ . }}: {{ get $stored . | default (randAlphaNum 24 | b64enc) | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* An environment variable with a password. Takes the context, the variable's name and the key in the Secret. */ -}}
{{- define "curve-database.password" -}}
{{- $secret := (first .).Values.existingSecret | default (first .).Release.Name -}}
{name: {{ index . 1 }}, valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: {{ last . }}}}}
{{- end }}

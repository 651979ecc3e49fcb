# Patroni reads bootstrap.dcs only when it creates the database, so this Job stores later changes. Its pod lacks the
# chart's labels, because Patroni would take it for a member.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-settings
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
  annotations:
    # A reinstalled release finds the settings of the former one.
    helm.sh/hook: post-upgrade,post-rollback
      {{- if lookup "v1" "Endpoints" .Release.Namespace (print .Release.Name "-config") }},post-install{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      {{- include "curve-database.pod" (list . 26) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}
      restartPolicy: OnFailure
      containers:
      - name: patronictl
        {{- include "curve-database.container" . | nindent 8 }}
        command:
        - sh
        - -ec
        - |
          {{- if eq (int .Values.members) 1 }}
          # These settings end synchronous replication, after which a standby could be promoted without the last commits.
          if ! patronictl -c /etc/patroni/patroni.yaml list -f tsv | grep -w '{{ .Release.Name }}-0' | grep -qw Leader; then
            echo "Cannot change to one member, because {{ .Release.Name }}-0 is not the primary. Roll back and switch over to it." >&2
            exit 1
          fi
          {{- end }}
          printenv SETTINGS | patronictl -c /etc/patroni/patroni.yaml edit-config --force --replace -
        env:
        - name: SETTINGS
          value: | {{- include "curve-postgres.settings" . | nindent 12 }}
        resources:
          requests: {cpu: 10m, memory: 64Mi}
        volumeMounts:
        - {name: config, mountPath: /etc/patroni}
      volumes:
      - {name: config, configMap: {name: {{ .Release.Name }}}}

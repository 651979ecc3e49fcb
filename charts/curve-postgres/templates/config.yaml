apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
data:
  {{- (.Files.Glob "files/*").AsConfig | nindent 2 }}
  members: {{ int .Values.members | quote }}
  hook.sh: |
    export ROLE=$2
    {{- .Values.failover.hook | nindent 4 }}
  patroni.yaml: |
    scope: {{ quote .Release.Name }}
    kubernetes:
      namespace: {{ quote .Release.Namespace }}
      labels: {app.kubernetes.io/name: {{ .Chart.Name }}}
      scope_label: app.kubernetes.io/instance
      use_endpoints: true
      ports:
      - {name: postgres, port: 5432}
    bootstrap:
      initdb: [data-checksums, {encoding: UTF8}, {locale: C.UTF-8}]
      post_bootstrap: psql --file=/etc/patroni/bootstrap.sql
      dcs: {{- include "curve-postgres.settings" . | nindent 8 }}
    postgresql:
      listen: "*:5432"
      data_dir: /data/postgres
      pgpass: /tmp/pgpass
      use_unix_socket: true
      use_unix_socket_repl: true
      parameters: {unix_socket_directories: /tmp, ssl: "on", ssl_cert_file: /tmp/tls.crt, ssl_key_file: /tmp/tls.key}
      basebackup: {checkpoint: fast}
      callbacks: {on_role_change: bash /etc/patroni/hook.sh}
      pg_hba:
      - local all,replication all trust
      # The superuser can run programs in the pod, so it connects only from there.
      - host all postgres all reject
      - hostnossl all {{ if .Values.tls.secretName }}all{{ else }}replication,rewind{{ end }} all reject
      - host all all all scram-sha-256
      - hostssl replication replication all scram-sha-256

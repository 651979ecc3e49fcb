apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.members }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "curve-database.labels" $ | nindent 6 }}
  template:
    metadata:
      labels: {{- include "curve-database.labels" $ | nindent 8 }}
    spec:
      {{- include "curve-database.pod" (list . 26) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "curve-database.labels" $ | nindent 16 }}
      containers:
      - name: postgres
        {{- include "curve-database.container" . | nindent 8 }}
        command: [bash, /etc/patroni/start.sh]
        env:
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
        - {{ include "curve-database.password" (list . "PATRONI_SUPERUSER_PASSWORD" "superuser-password") }}
        - {name: PATRONI_REPLICATION_USERNAME, value: replication}
        - {{ include "curve-database.password" (list . "PATRONI_REPLICATION_PASSWORD" "replication-password") }}
        - {name: PATRONI_REWIND_USERNAME, value: rewind}
        - {{ include "curve-database.password" (list . "PATRONI_REWIND_PASSWORD" "replication-password") }}
        - {name: PATRONI_RESTAPI_USERNAME, value: patroni}
        - {{ include "curve-database.password" (list . "PATRONI_RESTAPI_PASSWORD" "patroni-password") }}
        - {{ include "curve-database.password" (list . "APP_PASSWORD" "app-password") }}
        {{- if .Values.tls.secretName }}
        {{- /* Members connect to each other by IP address, which the certificate cannot name. */}}
        {{- range list "REPLICATION" "REWIND" }}
        - {name: PATRONI_{{ . }}_SSLMODE, value: verify-ca}
        - {name: PATRONI_{{ . }}_SSLROOTCERT, value: /etc/tls/ca.crt}
        {{- end }}
        {{- end }}
        - {name: PRIORITIES, value: {{ join " " .Values.failover.priorities | quote }}}
        - {name: WRITE_TIMEOUT_SECONDS, value: {{ int .Values.failover.writeTimeoutSeconds | quote }}}
        - {name: PATRONICTL_CONFIG_FILE, value: /etc/patroni/patroni.yaml}
        - {name: PGHOST, value: /tmp}
        ports:
        - {name: postgres, containerPort: 5432}
        - {name: patroni, containerPort: 8008}
        - {name: monitor, containerPort: 8009}
        # Unlike /readiness, this path keeps the standbys ready while there is no primary to stream from.
        readinessProbe:
          httpGet: {path: "/read-only?lag={{ .Values.readiness.maxLag }}", port: patroni}
          {{- omit .Values.readiness "maxLag" | toYaml | nindent 10 }}
        resources: {{ toJson .Values.resources }}
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /etc/patroni}
        - {name: passwords, mountPath: /etc/passwords}
        {{- if $.Values.tls.secretName }}
        - {name: tls, mountPath: /etc/tls}
        {{- end }}
        - {name: tmp, mountPath: /tmp}
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: config, configMap: {name: {{ .Release.Name }}}}
      - {name: passwords, secret: {secretName: {{ .Values.existingSecret | default .Release.Name | quote }}, defaultMode: 288}}  # 0440
      {{- if $.Values.tls.secretName }}
      {{- include "curve-database.tlsVolume" $ | nindent 6 }}
      {{- end }}
      - {name: tmp, emptyDir: {}}
      # Parallel queries need more than a container's default of 64 MiB.
      - {name: shm, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {{- include "curve-database.claimSpec" . | nindent 6 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "curve-database.labels" $ | nindent 6 }}

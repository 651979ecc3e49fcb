{{- if .Values.operator.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.operator.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  selector:
    matchLabels: {{- include "curve.operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "curve.operator.selector" . | nindent 8 }}
        {{- with .Values.operator.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.operator.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "curve.operator.serviceAccount" . }}
      enableServiceLinks: false
      {{- with .Values.operator.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 20
      containers:
      - name: operator
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [curve-operator]
        args:
        - --lease-namespace=$(POD_NAMESPACE)
        - --http=0.0.0.0:{{ .Values.operator.httpPort }}
        - --log-level={{ .Values.operator.logLevel }}
        {{- range include "curve.operator.namespaces" . | splitList "," | compact }}
        - --namespace={{ . }}
        {{- end }}
        {{- if .Values.operator.snapshotSchedules.enabled }}
        - --snapshot-schedules
        {{- end }}
        {{- range .Values.operator.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: CURVE_IMAGE
          value: {{ .Values.operator.daemonImage | default (include "curve.image" .) | quote }}
        {{- with .Values.operator.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
        ports:
        - {name: http, containerPort: {{ .Values.operator.httpPort }}}
        startupProbe:
          httpGet: {path: /healthz, port: http}
          periodSeconds: 1
          failureThreshold: 60
        livenessProbe:
          httpGet: {path: /healthz, port: http}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {path: /readyz, port: http}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{- toYaml .Values.operator.resources | nindent 10 }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.operator.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
      # The operator stores client certificates here, so the directory is kept in memory.
      - name: tmp
        emptyDir: {medium: Memory, sizeLimit: 16Mi}
      {{- with .Values.operator.extraVolumes }}{{ toYaml . | nindent 6 }}{{ end }}
      nodeSelector: {{ include "curve.nodeSelector" (list . .Values.operator.nodeSelector) }}
      {{- with .Values.operator.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.operator.affinity }}
        {{- toYaml .Values.operator.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "curve.operator.selector" . | nindent 18 }}
        {{- end }}
{{- end }}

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
      {{- include "curve.podCommon" (dict "root" . "part" .Values.operator "avoid" (include "curve.operator.selector" .)) | nindent 6 }}
      securityContext: {{- include "curve.nonRootPod" . | nindent 8 }}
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
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: CURVE_IMAGE
          value: {{ include "curve.image" . | quote }}
        {{- with .Values.operator.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
        ports:
        - {name: http, containerPort: {{ .Values.operator.httpPort }}}
        {{- include "curve.probes" (dict "startupSeconds" 60 "readinessPeriod" 5) | nindent 8 }}
        resources: {{- toYaml .Values.operator.resources | nindent 10 }}
        securityContext: {{- include "curve.restrictedContainer" . | nindent 10 }}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.operator.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
      # The operator stores client certificates here, so the directory is kept in memory.
      - name: tmp
        emptyDir: {medium: Memory, sizeLimit: 16Mi}
      {{- with .Values.operator.extraVolumes }}{{ toYaml . | nindent 6 }}{{ end }}
{{- end }}

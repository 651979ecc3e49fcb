{{- define "curve.labels" -}}
app.kubernetes.io/name: curve-hook
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: curve-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* The metadata of a hook's object. Takes a dict with root, name, event and weight. Argo CD skips these objects,
       because it applies the CRDs itself. */}}
{{- define "curve.hookMetadata" -}}
name: {{ .name }}
labels: {{- include "curve.labels" .root | nindent 2 }}
annotations:
  helm.sh/hook: {{ .event }}
  helm.sh/hook-weight: {{ .weight | quote }}
  {{- /* The PVCs of a failed test pod would block the uninstall. */}}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded{{ if eq .event "test" }},hook-failed{{ end }}
  helm.sh/hook-output-log-policy: hook-failed
  argocd.argoproj.io/hook: Skip
{{- end }}

{{- /* A Job that runs `curve-operator hook`, with its own permissions. Takes a dict with root, name, event, args, rules
       and role (Role or ClusterRole). */}}
{{- define "curve.hookJob" -}}
{{- $operator := .root.Subcharts.operator }}
{{- $namespace := .root.Release.Namespace }}
{{- $namespaced := eq .role "Role" }}
{{- $role := ternary .name (printf "%s-%s" $namespace .name) $namespaced }}
{{- $hook := pick . "root" "event" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "curve.hookMetadata" (merge (dict "name" .name "weight" "-2") $hook) | nindent 2 }}
  namespace: {{ $namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .role }}
metadata:
  {{- include "curve.hookMetadata" (merge (dict "name" $role "weight" "-2") $hook) | nindent 2 }}
  {{- if $namespaced }}
  namespace: {{ $namespace }}
  {{- end }}
rules: {{- toYaml .rules | nindent 0 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .role }}Binding
metadata:
  {{- include "curve.hookMetadata" (merge (dict "name" $role "weight" "-1") $hook) | nindent 2 }}
  {{- if $namespaced }}
  namespace: {{ $namespace }}
  {{- end }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ .role }}, name: {{ $role }}}
subjects:
- {kind: ServiceAccount, name: {{ .name }}, namespace: {{ $namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "curve.hookMetadata" (merge (dict "name" .name "weight" "0") $hook) | nindent 2 }}
  namespace: {{ $namespace }}
spec:
  backoffLimit: 0
  # If Helm has given up, the pod must not start later.
  activeDeadlineSeconds: 290
  template:
    metadata:
      labels: {{- include "curve.labels" .root | nindent 8 }}
    spec:
      serviceAccountName: {{ .name }}
      restartPolicy: Never
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $operator.Values.global.imagePullSecrets }}
      nodeSelector: {{ toJson $operator.Values.nodeSelector }}
      tolerations: {{ toJson $operator.Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: hook
        image: {{ include "curve-operator.image" $operator }}
        imagePullPolicy: {{ $operator.Values.image.pullPolicy }}
        command: [curve-operator, hook]
        args: {{ toJson .args }}
        resources:
          requests: {cpu: 10m, memory: 96Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
{{- end }}

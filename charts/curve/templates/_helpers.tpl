{{- define "curve.chart" -}}
curve-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "curve.image" -}}
{{- $image := .Values.image }}
{{- with $image.registry | default .Values.imageRegistry }}{{ . }}/{{ end }}
{{- $image.repository }}:{{ include "curve.tagAndDigest" (list ($image.tag | default .Chart.AppVersion) $image.digest) }}
{{- end }}

{{- /* Joins a tag and an optional digest, which replaces the one that a released chart has in its tags. */ -}}
{{- define "curve.tagAndDigest" -}}
{{- if last . }}{{ first . | toString | splitList "@" | first }}@{{ last . }}{{ else }}{{ first . }}{{ end }}
{{- end }}

{{- /* The node selector of a pod as JSON. Takes the root context and the labels that the values ask for. */}}
{{- define "curve.nodeSelector" -}}
{{- $labels := dict "kubernetes.io/os" "linux" }}
{{- with (first .).Values.image.architecture }}{{ $_ := set $labels "kubernetes.io/arch" . }}{{ end }}
{{- mergeOverwrite $labels (last . | default dict) | toJson }}
{{- end }}

{{- /* The common fields of a pod's spec. Takes a dict with root, part (the pod's values) and optionally avoid, which is
       labels as YAML. Unless the values give an affinity, the pod prefers nodes without a pod that has those labels. */}}
{{- define "curve.podCommon" -}}
enableServiceLinks: false
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .part.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
nodeSelector: {{ include "curve.nodeSelector" (list .root .part.nodeSelector) }}
{{- with .part.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if .part.affinity }}
affinity: {{- toYaml .part.affinity | nindent 2 }}
{{- else if .avoid }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- .avoid | nindent 12 }}
{{- end }}
{{- end }}

{{- /* The securityContext of a pod that does not need root. */}}
{{- define "curve.nonRootPod" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- /* The securityContext of a container that needs no privileges. */}}
{{- define "curve.restrictedContainer" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- /* The probes of a Curve program. Takes a dict with startupSeconds and readinessPeriod (also in seconds). */}}
{{- define "curve.probes" -}}
startupProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 1
  failureThreshold: {{ .startupSeconds }}
livenessProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: {{ .readinessPeriod }}
  timeoutSeconds: 5
{{- end }}

{{- /* The NetworkPolicy rule for metrics. Takes the root context and the names of the ports, separated by spaces. It is
       omitted if metricsFrom is empty, because an empty `from` would admit everyone. */}}
{{- define "curve.scrapers" -}}
{{- with (first .).Values.networkPolicy.metricsFrom }}
- from: {{- toYaml . | nindent 2 }}
  ports:
  {{- range last $ | splitList " " }}
  - port: {{ . }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The NetworkPolicy peer for the pods of the operator that manages this release's cluster, as JSON. */}}
{{- define "curve.operatorPeer" }}
{{- $namespace := .Values.networkPolicy.operatorNamespace }}
{{- if and (not $namespace) (.Capabilities.APIVersions.Has "operator.curve.io/v1/CurveCluster") }}
{{- $found := lookup "operator.curve.io/v1" "CurveCluster" .Release.Namespace .Values.cluster.name }}
{{- $namespace = dig "metadata" "annotations" "operator.curve.io/operator" "" $found | splitList "/" | first }}
{{- end }}
{{- /* No operator has claimed a new cluster yet. Only administrators can create the bindings that reveal where they run. */}}
{{- $namespaces := list $namespace | compact }}
{{- if not (or $namespace .Values.operator.enabled) }}
{{- range (lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" "").items }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "curve-operator" }}
{{- range .subjects }}{{ $namespaces = append $namespaces .namespace | compact | uniq }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- /* Anyone who can create pods can give them any label, so each peer is also restricted to a namespace. */}}
{{- $place := dict "matchExpressions" (list (dict "key" "kubernetes.io/metadata.name" "operator" "In" "values" ($namespaces | default (list .Release.Namespace)))) }}
{{- toJson (dict "namespaceSelector" $place "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "curve-operator"))) }}
{{- end }}

{{- /* A PodMonitor, if they are enabled. Takes a dict with root, part (operator, cluster or csi), name, selector (labels
       as YAML) and ports (their names, separated by spaces). */}}
{{- define "curve.podMonitor" }}
{{- $monitor := .root.Values.metrics.podMonitor }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
  labels:
    {{- include (printf "curve.%s.labels" .part) .root | nindent 4 }}
    {{- with $monitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- .selector | nindent 6 }}
  podMetricsEndpoints:
  {{- range splitList " " .ports }}
  - port: {{ . }}
    interval: {{ $monitor.interval }}
    # The labels namespace and node of a series describe a PVC or a disk, not the pod that reports on it.
    honorLabels: true
    relabelings:
    {{- if eq $.part "operator" }}
    - {targetLabel: component, replacement: operator}
    {{- else }}
    - {targetLabel: curve_cluster, replacement: "{{ $.root.Release.Namespace }}/{{ $.root.Values.cluster.name }}"}
    - {targetLabel: component, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]}
    {{- end }}
    - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The labels of the objects that belong to neither the operator, the cluster nor the drivers. */}}
{{- define "curve.hook.labels" -}}
app.kubernetes.io/name: curve-hook
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "curve.chart" . }}
{{- end }}

{{- /* The binding of a role to a ServiceAccount of the release's namespace, and the start of that role. The caller appends
       its rules. Takes a dict with root, part (operator, cluster or csi, for the labels), account, kind (Role or
       ClusterRole), name and, for a Role, namespace. */}}
{{- define "curve.boundRole" }}
{{- $metadata := pick . "name" "namespace" }}
{{- $_ := set $metadata "labels" (include (printf "curve.%s.labels" .part) .root | fromYaml) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ .kind }}, name: {{ .name }}}
subjects:
- {kind: ServiceAccount, name: {{ .account }}, namespace: {{ quote .root.Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
{{- end }}

{{- /* The metadata of a hook's object. Takes a dict with root, name, event and weight. Argo CD skips these objects,
       because it applies the CRDs itself. */}}
{{- define "curve.hookMetadata" -}}
name: {{ .name }}
labels: {{- include "curve.hook.labels" .root | nindent 2 }}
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
{{- $values := .root.Values }}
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
      labels: {{- include "curve.hook.labels" .root | nindent 8 }}
    spec:
      serviceAccountName: {{ .name }}
      restartPolicy: Never
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $values.imagePullSecrets }}
      nodeSelector: {{ include "curve.nodeSelector" (list .root $values.operator.nodeSelector) }}
      tolerations: {{ toJson $values.operator.tolerations }}
      securityContext: {{- include "curve.nonRootPod" . | nindent 8 }}
      containers:
      - name: hook
        image: {{ include "curve.image" .root }}
        imagePullPolicy: {{ $values.image.pullPolicy }}
        command: [curve-operator, hook]
        args: {{ toJson .args }}
        resources:
          requests: {cpu: 10m, memory: 96Mi}
        securityContext: {{- include "curve.restrictedContainer" . | nindent 10 }}
{{- end }}

{{- /* The binding that enforces an admission policy, and the start of that policy. The caller appends its spec. Takes a
       dict with root, part (operator, csi or hook, for the labels), name and optionally paramRef, which selects the
       objects that the policy receives as `params`. If there are no such objects, the request is allowed. */}}
{{- define "curve.boundPolicy" }}
{{- $metadata := dict "name" .name "labels" (include (printf "curve.%s.labels" .part) .root | fromYaml) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  policyName: {{ .name }}
  {{- with .paramRef }}
  paramRef: {{ set . "parameterNotFoundAction" "Allow" | toJson }}
  {{- end }}
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- toYaml $metadata | nindent 2 }}
{{- end }}

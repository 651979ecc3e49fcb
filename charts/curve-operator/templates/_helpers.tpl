{{- /* The chart's name is written out, because an alias changes .Chart.Name and other components select by these labels. */ -}}
{{- define "curve-operator.labels" -}}
app.kubernetes.io/name: curve-operator
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: curve-operator-{{ .Chart.Version | replace "+" "_" }}
{{- end }}
{{- define "curve-operator.selector" -}}
app.kubernetes.io/name: curve-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "curve-operator.image" -}}
{{- $own := .Values.image }}
{{- $shared := .Values.global.curveImage | default dict }}
{{- $repository := ternary ($shared.repository | default "curve") $own.repository (eq $own.repository "curve") }}
{{- $version := ternary $own $shared (not (empty (or $own.tag $own.digest))) }}
{{- with $own.registry | default $shared.registry | default .Values.global.imageRegistry }}{{ . }}/{{ end }}
{{- $repository }}:{{ $version.tag | default .Chart.AppVersion }}{{ with $version.digest }}@{{ . }}{{ end }}
{{- end }}
{{- /* Fails if nodes would look for Curve's image on Docker Hub, where it is not published. Existing releases and
       rendering without a cluster are not checked. */ -}}
{{- define "curve-operator.checkImage" -}}
{{- $image := include "curve-operator.image" . }}
{{- if and .Release.IsInstall (not (contains "/" $image)) (ne .Values.image.pullPolicy "Never") }}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- fail (printf "the image %s has no registry. Push it to your registry and set image.registry, or set image.pullPolicy=Never if it is already on every node" $image) }}
{{- end }}
{{- end }}
{{- end }}
{{- define "curve-operator.serviceAccount" -}}
{{- .Values.serviceAccount.name | default "curve-operator" }}
{{- end }}

{{- /* The NetworkPolicy rule for metrics. It is omitted for an empty list, because an empty `from` would admit
       everyone. The default is repeated here for `--reuse-values` from an earlier release. */}}
{{- define "curve-operator.scrapers" -}}
{{- $default := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" "monitoring")) }}
{{- with dig "metricsFrom" (list $default) .Values.networkPolicy }}
- from: {{- toYaml . | nindent 2 }}
  ports: [{port: http}]
{{- end }}
{{- end }}

{{- /* The comma-separated namespaces that the operator manages, or an empty string for all namespaces. */}}
{{- define "curve-operator.namespaces" -}}
{{- $more := .Values.watchNamespaces | default list }}
{{- $asBefore := and (not $more) (eq (toString .Values.currentNamespaceOnly) "false") }}
{{- if not (or $asBefore (has "*" $more)) }}{{ prepend $more .Release.Namespace | uniq | join "," }}{{ end }}
{{- end }}

{{- /* The PodMonitor's settings as YAML. Release 0.1.0 called them metrics.serviceMonitor, which is still accepted. */}}
{{- define "curve-operator.podMonitor" -}}
{{- $old := dig "metrics" "serviceMonitor" dict (merge dict .Values) }}
{{- $new := dig "metrics" "podMonitor" dict (merge dict .Values) }}
{{- toYaml (mergeOverwrite (dict "interval" "30s") (deepCopy $new) (ternary $old dict (eq (toString $old.enabled) "true"))) }}
{{- end }}

{{- /* This template renders nothing. It refuses values that cannot work, before Helm changes anything. */}}
{{- $image := include "curve.image" . }}
{{- if and (or .Values.operator.enabled .Values.csi.enabled) (not (contains "/" $image)) (ne .Values.image.pullPolicy "Never") }}
{{- fail (printf "the image %s has no registry. Push it to your registry and set image.registry, or set image.pullPolicy=Never if it is already on every node (see docs/how-to/install.md)" $image) }}
{{- end }}

{{- /* An upgrade must not take away anything that the installed release's volumes depend on. */}}
{{- if .Release.IsUpgrade }}
{{- $namespace := .Release.Namespace }}
{{- $release := printf "%s/%s" $namespace .Release.Name }}
{{- $hasCrds := .Capabilities.APIVersions.Has "operator.curve.io/v1/CurveCluster" }}
{{- $remedy := "Restore the value, or uninstall the release (see docs/how-to/uninstall.md)" }}

{{- if $hasCrds }}
{{- range (lookup "operator.curve.io/v1" "CurveCluster" $namespace "").items }}
{{- if eq (include "curve.cluster.owner" .) $release }}
{{- if not $.Values.cluster.enabled }}
{{- fail (printf "cluster.enabled=false would delete the CurveCluster %s, which all PVCs of this release need. %s" .metadata.name $remedy) }}
{{- else if ne .metadata.name $.Values.cluster.name }}
{{- fail (printf "cluster.name cannot change from %s: a cluster cannot be renamed, and an empty one would replace it. %s" .metadata.name $remedy) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if eq (include "curve.cluster.owner" (lookup "apps/v1" "DaemonSet" $namespace "curve-keeper")) $release }}
{{- $dataDir := include "curve.csi.dataDirOf" (lookup "apps/v1" "DaemonSet" $namespace "curve-volumehost") }}
{{- if not .Values.csi.enabled }}
{{- fail (printf "csi.enabled=false would delete the DaemonSet curve-keeper, which all PVCs of this release need. %s" $remedy) }}
{{- /* This applies even without PVCs, because an upgrade does not replace the keeper's pods. */}}
{{- else if and $dataDir (ne $dataDir (clean (include "curve.csi.dataDir" .))) }}
{{- fail (printf "csi.dataDir cannot change from %s: the running keepers and the attached volumes use that directory. Restore the value, or stop all pods that use Curve and then run: kubectl delete daemonset curve-keeper curve-volumehost -n %s" $dataDir $namespace) }}
{{- end }}
{{- end }}

{{- if and $hasCrds (not .Values.operator.enabled) (eq (include "curve.cluster.owner" (lookup "apps/v1" "Deployment" $namespace "curve-operator")) $release) }}
{{- range (lookup "operator.curve.io/v1" "CurveCluster" "" "").items }}
{{- if hasPrefix (printf "%s/" $namespace) (dig "metadata" "annotations" "operator.curve.io/operator" "" .) }}
{{- fail (printf "operator.enabled=false would leave the CurveCluster %s/%s without its operator and its deletion protection. Restore the value, or first transfer the cluster to another operator (see docs/how-to/multiple-clusters.md)" .metadata.namespace .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

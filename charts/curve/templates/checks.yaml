{{- /* This template renders nothing. It refuses values that cannot work, before Helm changes anything. */}}
{{- $image := include "curve.image" . }}
{{- if and (or .Values.operator.enabled .Values.csi.enabled) (not (contains "/" $image)) (ne .Values.image.pullPolicy "Never") }}
{{- fail (printf "the image %s has no registry. Push it to your registry and set image.registry, or set image.pullPolicy=Never if it is already on every node (see docs/how-to/install.md)" $image) }}
{{- end }}
{{- if .Release.IsUpgrade }}
{{- $installed := dict }}
{{- if not .Values.csi.enabled }}
{{- $_ := set $installed "csi" (list (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-keeper")) }}
{{- end }}
{{- if and (not .Values.cluster.enabled) (.Capabilities.APIVersions.Has "operator.curve.io/v1/CurveCluster") }}
{{- $_ := set $installed "cluster" (lookup "operator.curve.io/v1" "CurveCluster" .Release.Namespace "").items }}
{{- end }}
{{- range $part, $objects := $installed }}
{{- range $objects }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name }}
{{- fail (printf "%s.enabled=false would delete the %s %s, which all PVCs of this release need. Restore the value, or uninstall the release (see docs/how-to/uninstall.md)" $part .kind .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

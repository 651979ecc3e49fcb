{{- /* This template renders nothing. It refuses values that cannot work, before Helm changes anything. */}}
{{- range $alias := list "operator" "csi" }}
{{- with get $.Subcharts $alias }}
{{- $image := include (printf "curve-%s.image" $alias) . }}
{{- if and (not (contains "/" $image)) (ne .Values.image.pullPolicy "Never") }}
{{- fail (printf "the image %s has no registry. Push it to your registry and set global.curveImage.registry (see docs/how-to/install.md)" $image) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Subcharts.operator .Values.operator.crds.enabled }}
{{- fail "operator.crds.enabled must be false, because this chart installs the CRDs itself" }}
{{- end }}
{{- if and .Subcharts.cluster .Subcharts.csi }}
{{- if ne .Values.cluster.name .Values.csi.cluster.name }}
{{- fail (printf "cluster.name is %s, but csi.cluster.name is %s. Give both the same value" .Values.cluster.name .Values.csi.cluster.name) }}
{{- end }}
{{- if ne .Values.cluster.driverName .Values.csi.driverName }}
{{- fail (printf "cluster.driverName is %s, but csi.driverName is %s. Give both the same value" .Values.cluster.driverName .Values.csi.driverName) }}
{{- end }}
{{- end }}
{{- /* A disabled chart cannot check anything itself, and an upgrade would delete its objects. */}}
{{- if .Release.IsUpgrade }}
{{- $installed := dict }}
{{- if not .Subcharts.csi }}
{{- $_ := set $installed "csi" (list (lookup "apps/v1" "DaemonSet" .Release.Namespace "curve-keeper")) }}
{{- end }}
{{- if and (not .Subcharts.cluster) (.Capabilities.APIVersions.Has "operator.curve.io/v1/CurveCluster") }}
{{- $_ := set $installed "cluster" (lookup "operator.curve.io/v1" "CurveCluster" .Release.Namespace "").items }}
{{- end }}
{{- range $alias, $objects := $installed }}
{{- range $objects }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name }}
{{- fail (printf "%s.enabled=false would delete the %s %s, which all PVCs of this release need. Restore the value, or uninstall the release (see docs/how-to/uninstall.md)" $alias .kind .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

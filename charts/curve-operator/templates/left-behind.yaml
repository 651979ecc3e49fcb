{{- /* This template renders nothing. It refuses values that would leave a cluster of this operator unmanaged. */}}
{{- with $served := include "curve-operator.namespaces" . | splitList "," | compact }}
{{- /* Release 0.1.0 did not annotate its clusters with the operator's name, and managed either all namespaces
       or its own. */}}
{{- $servedAll := false }}
{{- with lookup "apps/v1" "Deployment" $.Release.Namespace "curve-operator" }}
{{- $servedAll = not (contains "--namespace=" (toJson .spec.template.spec.containers)) }}
{{- end }}
{{- $left := list }}
{{- $needed := without $served $.Release.Namespace }}
{{- range $kind := list "CurveCluster" "Curvefs" }}
{{- if $.Capabilities.APIVersions.Has (printf "operator.curve.io/v1/%s" $kind) }}
{{- range (lookup "operator.curve.io/v1" $kind "" "").items }}
{{- $operator := dig "metadata" "annotations" "operator.curve.io/operator" "" . }}
{{- $ours := or (hasPrefix (printf "%s/" $.Release.Namespace) $operator) (and $servedAll (not $operator)) }}
{{- if and $ours (not (has .metadata.namespace $served)) }}
{{- $left = append $left (printf "%s %s/%s" $kind .metadata.namespace .metadata.name) }}
{{- $needed = append $needed .metadata.namespace }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if $left }}
{{- fail (printf "these values would leave %s without an operator. Add --set 'watchNamespaces={%s}', or name another operator in their annotation operator.curve.io/operator" (join ", " $left) (uniq $needed | join ",")) }}
{{- end }}
{{- end }}

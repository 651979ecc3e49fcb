{{- if and .Values.fromSnapshot .Release.IsInstall (gt (int .Values.members) 1) }}
{{- fail "fromSnapshot needs members=1, because an empty member could become the primary. Add the other members once the first is running" }}
{{- end }}
{{- if and .Release.IsInstall (not (lookup "v1" "Endpoints" .Release.Namespace (print .Release.Name "-config"))) }}
{{- $missing := list }}
{{- range until (int .Values.members) }}
{{- $claim := printf "data-%s-%d" $.Release.Name . }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim) }}{{ $missing = append $missing $claim }}{{ end }}
{{- end }}
{{- if and $missing (lt (len $missing) (int .Values.members)) }}
{{- fail (printf "only some of the members' PVCs exist, so an empty member could become the primary. Restore %s too, or install only the members that have a PVC and add the others afterwards" (join ", " $missing)) }}
{{- end }}
{{- end }}
{{- include "curve-database.clones" (list . (list (printf "%s-0" .Release.Name))) }}

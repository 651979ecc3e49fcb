{{- if and .Values.fromSnapshot .Release.IsInstall (gt (int .Values.members) 1) }}
{{- fail "fromSnapshot needs members=1, because an empty member could become the primary. Add the other members once the first is running" }}
{{- end }}
{{- if .Release.IsInstall }}
{{- $state := lookup "v1" "Endpoints" .Release.Namespace (print .Release.Name "-config") }}
{{- $missing := list }}
{{- range until (int .Values.members) }}
{{- $claim := printf "data-%s-%d" $.Release.Name . }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim) }}{{ $missing = append $missing $claim }}{{ end }}
{{- end }}
{{- if and (hasKey (dig "metadata" "annotations" dict $state) "initialize") (eq (len $missing) (int .Values.members)) }}
{{- fail (printf "Kubernetes has the state of a former database %s, but its members have no PVCs, so none could become the primary. Restore the PVCs, or delete that state: kubectl delete endpoints -n %s -l app.kubernetes.io/instance=%s" .Release.Name .Release.Namespace .Release.Name) }}
{{- end }}
{{- if and (not $state) $missing (lt (len $missing) (int .Values.members)) }}
{{- fail (printf "only some of the members' PVCs exist, so an empty member could become the primary. Restore %s too, or install only the members that have a PVC and add the others afterwards" (join ", " $missing)) }}
{{- end }}
{{- end }}
{{- include "curve-database.clones" (list . (list (printf "%s-0" .Release.Name))) }}

{{- if and .Values.fromSnapshot .Release.IsInstall (gt (int .Values.members) 1) }}
{{- fail "fromSnapshot needs members=1, because an empty member could become the primary. Add the other members once the first is running" }}
{{- end }}
{{- include "curve-database.clones" (list . (list (printf "%s-0" .Release.Name))) }}

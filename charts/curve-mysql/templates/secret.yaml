{{- include "curve-database.secret" (list . "root-password" "replication-password" "app-password") }}

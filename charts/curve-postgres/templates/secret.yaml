{{- include "curve-database.secret" (list . "superuser-password" "replication-password" "patroni-password" "app-password") }}

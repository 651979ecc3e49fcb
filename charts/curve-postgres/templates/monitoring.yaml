{{- include "curve-database.podMonitor" (list . "patroni") }}

{{- /* The settings that Patroni stores in Kubernetes and applies to all members. */ -}}
{{- define "curve-postgres.settings" -}}
{{- $failover := .Values.failover }}
{{- $parameters := deepCopy .Values.parameters }}
{{- $minimum := add $failover.loopWaitSeconds (mul 2 $failover.retryTimeoutSeconds) }}
{{- if lt (int64 $failover.ttlSeconds) $minimum }}
{{- fail (printf "failover.ttlSeconds must be at least loopWaitSeconds + 2 * retryTimeoutSeconds, which is %d" $minimum) }}
{{- end -}}
ttl: {{ $failover.ttlSeconds }}
loop_wait: {{ $failover.loopWaitSeconds }}
retry_timeout: {{ $failover.retryTimeoutSeconds }}
# The primary keeps running without the Kubernetes API as long as it reaches all other members.
failsafe_mode: true
{{- if gt (int .Values.members) 1 }}
synchronous_mode: quorum
synchronous_mode_strict: true
# The quorum protects acknowledged commits. The default of 1 MiB would only prevent a failover during a bulk load.
maximum_lag_on_failover: 1073741824
{{- else }}
{{- /* A single member has no standby to wait for, so it overrides the default from bootstrap.sql. */}}
{{- $_ := set $parameters "synchronous_standby_names" "" }}
{{- end }}
postgresql:
  use_pg_rewind: {{ $failover.rejoin }}
  parameters: {{ toJson $parameters }}
{{- end }}

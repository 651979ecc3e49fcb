# The write Service has no selector. Its Endpoints object is Patroni's leader lock, so a single update changes both the
# primary and the address. With a selector, the pod of a dead primary would keep its label and its share of connections.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
spec:
  ports:
  - {name: postgres, port: 5432}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-read
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
spec:
  selector:
    {{- include "curve-database.labels" $ | nindent 4 }}
    role: replica
  ports:
  - {name: postgres, port: 5432}
{{- range list "config" "sync" "failover" }}
---
# Patroni stores its state in the Endpoints of this name, which Kubernetes would delete without a Service. The state
# says which volumes have every commit, so it must be kept as long as they are.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {{- include "curve-database.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  clusterIP: None
{{- end }}

{{- if or .Values.operator.enabled .Values.csi.enabled }}
{{- $namespaces := list .Release.Namespace }}
{{- if .Values.operator.enabled }}{{ $namespaces = concat $namespaces (.Values.operator.watchNamespaces | default list) }}{{ end }}
{{- /* The control plane's own static pods are in kube-system, so only the rule for labels applies there. */}}
{{- $namespaces = without $namespaces "*" "kube-system" | uniq }}
{{- include "curve.boundPolicy" (dict "root" . "part" "hook" "name" (printf "curve-static-pods.%s.%s" .Release.Namespace .Release.Name)) }}
# Any kubelet may publish a static pod in any namespace, with any name and labels. Services, NetworkPolicies, PodMonitors
# and PodDisruptionBudgets would take it for one of Curve's. Checking its creation is enough, because the admission
# plugin NodeRestriction does not let a kubelet change the labels of a pod.
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
  - name: is-static
    expression: has(object.metadata.annotations) && 'kubernetes.io/config.mirror' in object.metadata.annotations
  validations:
  # Even without labels, it could take the name of a StatefulSet's pod.
  - expression: {{ printf "!(request.namespace in %s)" (toJson $namespaces) | quote }}
    message: static pods are not allowed in a namespace of Curve. Use another namespace
  # This covers the namespaces that the chart does not know, such as those of the database charts.
  - expression: >-
      !has(object.metadata.labels) || !object.metadata.labels.exists(key,
      key.matches('(^|[.])curve[.]io/')
      || (key == 'app.kubernetes.io/name' && object.metadata.labels[key].matches('^curve(-|$)')))
    message: a static pod must not have the labels of Curve's pods. Remove those labels
{{- end }}

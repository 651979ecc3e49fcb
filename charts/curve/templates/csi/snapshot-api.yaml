{{- if .Values.csi.enabled }}
{{- /* These CRDs are not in a directory crds/, because Helm would apply that over the definitions of the platform. */}}
{{- $snapshots := include "curve.csi.snapshots" . | fromYaml }}
{{- $text := dict "type" "string" }}
{{- $envelope := dict "apiVersion" $text "kind" $text "metadata" (dict "type" "object") }}
{{- $age := dict "name" "Age" "type" "date" "jsonPath" ".metadata.creationTimestamp" }}
{{- range $part, $api := omit (.Files.Get "files/snapshot-api.yaml" | fromYaml) "shared" }}
{{- range $kind := $api.kinds }}
{{- $name := printf "%s.%s" $kind.names.plural $api.group }}
{{- if and $snapshots.controller (get $snapshots $part) (not (lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name)) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
  labels: {{- include "curve.csi.labels" $ | nindent 4 }}
  annotations:
    api-approved.kubernetes.io: {{ $api.review }}
    # Deleting a definition would delete the snapshots of every CSI driver.
    helm.sh/resource-policy: keep
    {{- if lookup "v1" "Namespace" "" "kube-system" }}
    # That policy is lost if someone replaces the definition, but Helm never deletes one that a hook has created.
    helm.sh/hook: pre-install,pre-upgrade
    {{- end }}
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/sync-wave: "-1"
spec:
  group: {{ $api.group }}
  scope: {{ $kind.scope }}
  names: {{ toJson $kind.names }}
  versions:
  {{- range $index, $version := $api.versions }}
  - name: {{ $version }}
    served: true
    storage: {{ eq $index 0 }}
    {{- if $kind.properties.status }}
    subresources: {status: {}}
    {{- end }}
    additionalPrinterColumns: {{ toJson (append $kind.columns $age) }}
    schema:
      openAPIV3Schema:
        type: object
        description: {{ $kind.description }}
        required: {{ toJson $kind.required }}
        properties: {{ toJson (merge dict $envelope $kind.properties) }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

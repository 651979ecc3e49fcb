{{- /* These CRDs are not in a directory crds/, because Helm would apply that over the definitions of the platform. */}}
{{- $names := include "curve-csi.snapshotCrds" . | splitList " " }}
{{- /* Helm deletes an object that leaves the release unless the live object has the policy "keep", which is lost when
       someone replaces the CRD. The controller's Deployment records the CRDs of the previous revision. */}}
{{- $previous := lookup "apps/v1" "Deployment" .Release.Namespace "curve-snapshot-controller" | default dict }}
{{- range $name := dig "metadata" "annotations" "csi.curve.io/installed-crds" "" $previous | splitList " " | compact }}
{{- with lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name }}
{{- if and (not (has $name $names)) (ne (dig "metadata" "annotations" "helm.sh/resource-policy" "" .) "keep") }}
{{- fail (printf "cannot upgrade: the CRD %s has been replaced, and Helm would delete it with all its objects. First run: kubectl annotate crd %s helm.sh/resource-policy=keep" $name $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- $text := dict "type" "string" }}
{{- $envelope := dict "apiVersion" $text "kind" $text "metadata" (dict "type" "object") }}
{{- $age := dict "name" "Age" "type" "date" "jsonPath" ".metadata.creationTimestamp" }}
{{- range $api := omit (.Files.Get "files/snapshot-api.yaml" | fromYaml) "shared" }}
{{- range $kind := $api.kinds }}
{{- $name := printf "%s.%s" $kind.names.plural $api.group }}
{{- if has $name $names }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
  labels: {{- include "curve-csi.labels" $ | nindent 4 }}
  annotations:
    api-approved.kubernetes.io: {{ $api.review }}
    # Deleting a definition would delete the snapshots of every CSI driver.
    helm.sh/resource-policy: keep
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

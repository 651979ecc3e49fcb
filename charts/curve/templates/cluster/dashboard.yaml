{{- /* The operator creates the Deployment and the Service. It has no right to grant permissions or to expose them. */}}
{{- if and .Values.cluster.enabled (.Values.cluster.spec.dashboard).enabled }}
{{- $name := printf "%s-dashboard" .Values.cluster.name }}
{{- $viewer := printf "%s-viewer" $name }}
{{- range list $name $viewer }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "curve.cluster.labels" $ | nindent 4 }}
{{- end }}
{{- $holder := dict "root" . "part" "cluster" "account" $name }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s.%s" .Release.Namespace $name)) $holder) }}
# The dashboard's permissions in all namespaces. Claims, their pods and their snapshots can be in any of them.
rules:
- {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
- {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
- {apiGroups: [""], resources: [events, namespaces, nodes, persistentvolumeclaims, persistentvolumes, pods], verbs: [list]}
# The kubelets' heartbeats show that a node is down.
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list]}
- {apiGroups: [storage.k8s.io], resources: [csidrivers, storageclasses, volumeattachments], verbs: [list]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses, volumesnapshots], verbs: [list]}
- {apiGroups: [operator.curve.io], resources: [curvesnapshotschedules], verbs: [list]}
{{- if (.Values.cluster.spec.dashboard.actions).enabled }}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [create, get, patch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [create]}
# For `kubectl curve restore`, which the dashboard runs to restore a deleted PVC. The policy below narrows these.
- {apiGroups: [""], resources: [namespaces], verbs: [create, get]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [create, get, patch]}
- {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [delete, get]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots/status], verbs: [patch]}
- {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [create, delete, get, list]}
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "Role" "name" $name "namespace" .Release.Namespace) $holder) }}
rules:
- {apiGroups: [operator.curve.io], resources: [curveclusters, curvefilesystems], verbs: [get, list]}
- {apiGroups: [operator.curve.io], resources: [curvereplications], verbs: [list]}
- {apiGroups: [""], resources: [limitranges], verbs: [list]}
{{- if (.Values.cluster.spec.dashboard.actions).enabled }}
- {apiGroups: [apps], resources: [deployments], resourceNames: [curve-csi-controller], verbs: [get]}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [delete, list]}
{{- $drivers := include "curve.csi.drivers" . | fromYaml | values | sortAlpha | toJson }}
{{- include "curve.boundPolicy" (dict "root" . "part" "cluster" "name" (printf "%s-%s-restores" .Release.Namespace $name)) }}
# Without this, a compromised dashboard could create a PersistentVolume for a node's directory, or delete any snapshot.
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [persistentvolumes]}
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [namespaces]}
    - {apiGroups: [snapshot.storage.k8s.io], apiVersions: [v1], operations: [CREATE, DELETE], resources: [volumesnapshotcontents]}
    - {apiGroups: [snapshot.storage.k8s.io], apiVersions: [v1], operations: [UPDATE, DELETE], resources: [volumesnapshots, volumesnapshots/status]}
    - {apiGroups: [coordination.k8s.io], apiVersions: [v1], operations: [DELETE], resources: [leases]}
  matchConditions:
  - name: by-the-dashboard
    expression: request.userInfo.username == {{ printf "system:serviceaccount:%s:%s" .Release.Namespace $name | squote }}
  variables:
  - name: subject
    expression: "oldObject == null ? object : oldObject"
  validations:
  - expression: >-
      request.resource.resource != 'persistentvolumes'
      || (object.spec.?csi.?driver.orValue('') in {{ $drivers }} && !object.spec.csi.exists(key, key.endsWith('SecretRef')))
    message: the dashboard may write only PersistentVolumes of Curve's drivers that name no Secret
  # Root applies these options on a node, and they can name its directories and devices.
  - expression: >-
      request.resource.resource != 'persistentvolumes' || oldObject != null
      || !object.spec.?csi.?volumeAttributes.?mkfsOptions.hasValue()
    message: the dashboard may not set mkfsOptions
  - expression: >-
      request.resource.resource != 'persistentvolumes'
      || object.spec.?mountOptions.orValue([]).all(option, !option.matches('(?i)/|(dev|path|helper)=|x-mount|verity')
      || (oldObject != null && option in oldObject.spec.?mountOptions.orValue([])))
    message: the dashboard may not set mount options that name a path or a device
  # These can exempt a namespace from Pod Security and other policies. The API server sets the label with its name.
  - expression: >-
      request.resource.resource != 'namespaces'
      || (object.metadata.?labels.orValue({}).all(key, key == 'kubernetes.io/metadata.name')
      && size(object.metadata.?annotations.orValue({})) == 0)
    message: >-
      the dashboard may not create a namespace with labels or annotations. If an admission webhook adds them, create
      the namespace yourself, and repeat the restore
  - expression: >-
      request.resource.resource != 'leases'
      || 'csi.curve.io/replacing' in variables.subject.metadata.?labels.orValue({})
    message: the dashboard may delete only the Leases that a restore has created
  - expression: >-
      request.resource.resource in ['persistentvolumes', 'leases', 'namespaces']
      || 'csi.curve.io/restored' in variables.subject.metadata.?labels.orValue({})
    message: the dashboard may change only the snapshot objects that a restore has created
  - expression: >-
      request.resource.resource != 'volumesnapshotcontents'
      || (variables.subject.spec.driver in {{ $drivers }} && variables.subject.spec.deletionPolicy == 'Retain')
    message: the dashboard may write only VolumeSnapshotContents of Curve's drivers with the policy Retain
{{- end }}
{{- include "curve.boundRole" (merge (dict "kind" "ClusterRole" "name" (printf "%s.%s" .Release.Namespace $viewer) "account" $viewer) $holder) }}
# What a user needs to see all pages. `kubectl curve dashboard` signs in as an account that has only this.
rules:
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
- {apiGroups: [operator.curve.io], resources: [curveclusters], resourceNames: [{{ quote .Values.cluster.name }}], verbs: [get]}
{{- $ingress := .Values.cluster.dashboardIngress }}
{{- if $ingress.host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "curve.cluster.labels" . | nindent 4 }}
  annotations: {{ $ingress.annotations | default dict | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  # TLS is not optional, because users send their Kubernetes tokens.
  tls:
  - hosts: [{{ quote $ingress.host }}]
    secretName: {{ $ingress.tlsSecretName | default (printf "%s-ingress" $name) | quote }}
  rules:
  - host: {{ quote $ingress.host }}
    http:
      paths:
      - path: /
        pathType: Prefix
        backend:
          service: {name: {{ $name }}, port: {name: web}}
{{- end }}
{{- end }}

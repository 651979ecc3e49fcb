{{- $drivers := include "curve-csi.drivers" . | fromYaml }}
{{- if $drivers.block }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName }}
  labels: {{- include "curve-csi.labels" . | nindent 4 }}
spec:
  # attaching raises the volume's epoch, which fences the node that had it before
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: {{ .Values.csiDriver.fsGroupPolicy }}
  storageCapacity: {{ .Values.csiDriver.storageCapacity }}
  requiresRepublish: false
  volumeLifecycleModes: [Persistent]
{{- end }}
{{- if $drivers.fs }}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ $drivers.fs }}
  labels: {{- include "curve-csi.labels" . | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: false
  # the kubelet leaves it to the driver, which changes files only when the volume's root has another group
  fsGroupPolicy: File
  storageCapacity: false
  requiresRepublish: false
  volumeLifecycleModes: [Persistent]
{{- end }}

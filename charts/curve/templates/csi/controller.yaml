{{- if .Values.csi.enabled }}
# The CSI controllers, with one container for both drivers, and one set of sidecars for each.
{{- $drivers := include "curve.csi.drivers" . | fromYaml }}
{{- $snapshots := include "curve.csi.snapshots" . | fromYaml }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: curve-csi-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "curve.csi.labels" $ | nindent 4 }}
spec:
  replicas: {{ $.Values.csi.controller.replicas }}
  selector:
    matchLabels: {{- include "curve.csi.podLabels" (list $ "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "curve.csi.podLabels" (list $ "controller") | nindent 8 }}
      {{- with $.Values.csi.controller.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: curve-csi-controller
      {{- $peers := include "curve.csi.podLabels" (list $ "controller") }}
      {{- include "curve.podCommon" (dict "root" $ "part" $.Values.csi.controller "avoid" $peers) | nindent 6 }}
      # All containers run as the same user, because only the socket's owner can use it.
      securityContext:
        {{- include "curve.nonRootPod" . | nindent 8 }}
        fsGroup: 10001
      containers:
      - name: driver
        image: {{ include "curve.image" $ }}
        imagePullPolicy: {{ $.Values.image.pullPolicy }}
        command: [curve-csi, controller]
        args:
        {{- include "curve.csi.driverArgs" $ | nindent 8 }}
        {{- if $drivers.fs }}
        - --publish-to-nodes
        {{- end }}
        - --client=/etc/curve/client.yaml
        - --certificate-signer=operator.curve.io/{{ $.Release.Namespace }}.{{ $.Values.cluster.name }}
        - --certificate-dir=/run/curve/certificate
        {{- range $kind, $name := $drivers }}
        - --recover={{ $kind }}={{ $name }}
        {{- end }}
        - --replication-namespace={{ $.Release.Namespace }}
        - --cluster-resource={{ $.Release.Namespace }}/{{ $.Values.cluster.name }}
        - --mounts-dir={{ include "curve.csi.dataDir" $ }}/filesystems
        - --node-loss-after={{ $.Values.csi.nodeLoss.enabled | ternary (int $.Values.csi.nodeLoss.afterSeconds) 0 }}
        - --http=0.0.0.0:{{ $.Values.csi.controller.httpPort }}
        - --log-level={{ $.Values.csi.logLevel }}
        env:
        # This lets `curve` commands in this pod use the controller's certificate.
        - {name: CURVE_NODE_CERTIFICATE_DIR, value: /run/curve/certificate}
        {{- with $.Values.csi.controller.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
        ports:
        - {name: http, containerPort: {{ $.Values.csi.controller.httpPort }}}
        {{- include "curve.probes" (dict "startupSeconds" 300 "readinessPeriod" 5) | nindent 8 }}
        resources: {{- toYaml $.Values.csi.controller.resources | nindent 10 }}
        securityContext: {{- include "curve.restrictedContainer" . | nindent 10 }}
        volumeMounts:
        - {name: socket, mountPath: /csi}
        {{- if eq (len $drivers) 2 }}
        - {name: fs-socket, mountPath: /fs-csi}
        {{- end }}
        - {name: config, mountPath: /etc/curve, readOnly: true}
        - {name: certificate, mountPath: /run/curve}
        - {name: tmp, mountPath: /tmp}
        {{- with $.Values.csi.controller.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- range $kind, $_ := $drivers }}
      {{- $prefix := and (eq $kind "fs") (hasKey $drivers "block") | ternary "fs-" "" }}
      {{- $provisioner := list "--extra-create-metadata" }}
      {{- if $snapshots }}
      {{- /* After a restore that was abandoned, the VolumeSnapshot cannot be deleted until the next sweep. */}}
      {{- $provisioner = append $provisioner "--snapshot-orphan-sweep-interval=15s" }}
      {{- end }}
      {{- if eq $kind "block" }}
      {{- /* Immediate topology is off. Otherwise the provisioner would take the topology of an arbitrary node,
             cache it for the PVC, and fail forever if that node loses its zone label. */}}
      {{- $provisioner = concat $provisioner (list "--default-fstype=ext4" "--feature-gates=Topology=true" "--immediate-topology=false") }}
      {{- if include "curve.csi.localVolumes" $ }}
      {{- /* With local volumes, there is an object for each node and class. The default is one update per second. */}}
      {{- $provisioner = concat $provisioner (list "--enable-capacity" "--capacity-ownerref-level=2" "--kube-api-capacity-qps=10") }}
      {{- end }}
      {{- end }}
      {{- include "curve.csi.sidecar" (dict "root" $ "prefix" $prefix "name" "provisioner" "args" $provisioner) | nindent 6 }}
      {{- if eq $kind "block" }}
      {{- /* A failover needs the attacher, whose leader may have been on the lost node. With the default period of 5 s,
             the other replica takes over only after up to 37 s. */}}
      {{- $attacher := list "--default-fstype=ext4" "--leader-election-retry-period=1s" }}
      {{- include "curve.csi.sidecar" (dict "root" $ "prefix" $prefix "name" "attacher" "args" $attacher) | nindent 6 }}
      {{- end }}
      {{- with $snapshots }}
      {{- $groups := printf "--feature-gates=CSIVolumeGroupSnapshot=%t" (and .groups (eq $kind "block")) }}
      {{- $snapshotter := list "--extra-create-metadata" "--kube-api-qps=50" "--kube-api-burst=100" $groups }}
      {{- include "curve.csi.sidecar" (dict "root" $ "prefix" $prefix "name" "snapshotter" "args" $snapshotter) | nindent 6 }}
      {{- end }}
      {{- $resizer := list "--handle-volume-inuse-error=false" }}
      {{- if semverCompare "<1.32-0" $.Capabilities.KubeVersion.Version }}
      {{- /* Older API servers and kubelets lack the fields of a PVC's status that this feature uses. */}}
      {{- $resizer = append $resizer "--feature-gates=RecoverVolumeExpansionFailure=false" }}
      {{- end }}
      {{- include "curve.csi.sidecar" (dict "root" $ "prefix" $prefix "name" "resizer" "args" $resizer) | nindent 6 }}
      {{- end }}
      {{- if $snapshots.metadata }}
      {{- $metadata := $.Values.csi.snapshots.metadata }}
      # This sidecar has no leader election, because every replica can answer.
      - name: snapshot-metadata
        image: {{ include "curve.csi.imageName" (dict "root" $ "image" $metadata.image) }}
        imagePullPolicy: {{ $.Values.csi.sidecars.pullPolicy }}
        args:
        - --csi-address=/csi/csi.sock
        - --v={{ $.Values.csi.sidecars.logLevel }}
        - --timeout={{ $.Values.csi.sidecars.timeout }}
        - --port=9820
        - --http-endpoint=:9821
        - --tls-cert=/etc/tls/tls.crt
        - --tls-key=/etc/tls/tls.key
        {{- range $metadata.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        ports:
        - {name: metadata, containerPort: 9820}
        readinessProbe:
          httpGet: {path: /health, port: 9821}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{- toYaml $metadata.resources | nindent 10 }}
        securityContext: {{- include "curve.restrictedContainer" . | nindent 10 }}
        volumeMounts:
        - {name: socket, mountPath: /csi}
        - {name: metadata-tls, mountPath: /etc/tls, readOnly: true}
      {{- end }}
      volumes:
      {{- if $snapshots.metadata }}
      - name: metadata-tls
        secret:
          secretName: {{ required "set csi.snapshots.metadata.tlsSecret to the Secret with the service's certificate" $.Values.csi.snapshots.metadata.tlsSecret | quote }}
          defaultMode: 0440
      {{- end }}
      - {name: socket, emptyDir: {}}
      {{- if eq (len $drivers) 2 }}
      - {name: fs-socket, emptyDir: {}}
      {{- end }}
      - {name: certificate, emptyDir: {medium: Memory}}
      - {name: tmp, emptyDir: {}}
      {{- with $.Values.csi.controller.extraVolumes }}{{ toYaml . | nindent 6 }}{{ end }}
      - name: config
        projected:
          defaultMode: 0440
          sources:
          {{- include "curve.csi.clientSources" $ | nindent 10 }}
{{- if gt (int $.Values.csi.controller.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: curve-csi-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "curve.csi.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "curve.csi.podLabels" (list $ "controller") | nindent 6 }}
{{- end }}
{{- end }}

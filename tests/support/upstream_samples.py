"""The upstream Curve operator's single-host sample resource, which this operator must accept unchanged."""

ONE_HOST = """
curveVersion: {image: "curve2operator/curvebs:monitor-v1.2.6", imagePullPolicy: IfNotPresent}
nodes: [curve-operator-node1]
hostDataDir: /curvebs
etcd: {peerPort: 23800, clientPort: 23790}
mds: {port: 6700, dummyPort: 7700}
storage:
  useSelectedNodes: false
  nodes: [curve-operator-node1]
  port: 8200
  copySets: 100
  devices:
  - {name: /dev/vdc, mountPath: /data/chunkserver0, percentage: 30}
  - {name: /dev/vdd, mountPath: /data/chunkserver1, percentage: 30}
  - {name: /dev/vde, mountPath: /data/chunkserver2, percentage: 30}
snapShotClone:
  enable: true
  port: 5555
  dummyPort: 8800
  proxyPort: 8900
  s3Config: {ak: "<>", sk: "<>", nosAddress: "<>", bucketName: "<>"}
monitor:
  enable: true
  monitorHost: curve-operator-node1
  prometheus:
    {containerImage: "prom/prometheus:1", dataDir: /tmp/p, listenPort: 9090, retentionTime: 7d, retentionSize: 256GB}
  grafana: {containerImage: "grafana/grafana:1", dataDir: /tmp/g, listenPort: 3000, userName: admin, passWord: curve}
  nodeExporter: {containerImage: "prom/node-exporter:latest", listenPort: 9100}
"""

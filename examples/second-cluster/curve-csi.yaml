# Values of the chart curve-csi for a second cluster on the same nodes. See docs/how-to/multiple-clusters.md.
driverName: block.team-a.curve.io
dataDir: /var/lib/curve-block.team-a.curve.io

# Values of the chart curve-csi for a second cluster on the same nodes. See docs/install.md.
driverName: block.team-a.curve.io
dataDir: /var/lib/curve-block.team-a.curve.io

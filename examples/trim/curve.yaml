# Helm values that trim each mounted block volume every day instead of every week.
csi:
  node:
    trimIntervalHours: 24

# Values of the chart curve-postgres for local volumes and TLS. See docs/how-to/databases.md.
storage:
  className: curve-local
tls:
  secretName: pg-tls

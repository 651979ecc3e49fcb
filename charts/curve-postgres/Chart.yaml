apiVersion: v2
name: curve-postgres
description: PostgreSQL with synchronous standbys and automatic failover on Curve volumes
type: application
version: 0.2.0
appVersion: "17"
kubeVersion: ">=1.30.0-0"
keywords: [database, postgres, curve]
dependencies:
- {name: curve-database, version: "*", repository: "file://../curve-database"}

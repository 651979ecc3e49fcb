apiVersion: v2
name: curve-mariadb
description: A MariaDB source with read replicas on Curve volumes
type: application
version: 0.2.0
appVersion: "11.8"
kubeVersion: ">=1.30.0-0"
keywords: [database, mariadb, mysql, curve]
dependencies:
- {name: curve-database, version: "*", repository: "file://../curve-database"}

#!/bin/bash
# The readiness probe. A replica keeps serving reads while the source is down, but not once it cannot follow the source.
set -euo pipefail

status=$(mariadb --connect-timeout=4 --vertical --execute 'SHOW SLAVE STATUS')
if grep -E 'Last_IO_Error: .* 1236 .*GTID|Last_SQL_Error: .' <<< "$status"; then
  echo "this replica differs from its source. Replace its PVC with a snapshot of the source"
  exit 1
fi

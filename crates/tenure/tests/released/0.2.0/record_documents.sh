#!/usr/bin/env bash
# Records documents that release 0.2.0 stored, and that later releases reject or read differently.
# Needs that release's `tenure` in PATH.
set -euo pipefail
files=$(cd "$(dirname "$0")" && pwd)
[ "$(tenure --version)" = "tenure 0.2.0" ] || { echo "the tenure in PATH is not release 0.2.0" >&2; exit 1; }
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
export TENURE_SERVER=http://127.20.0.1:9070 TOKEN=the-token-of-these-fixtures

cat >rows.yaml <<'END'
- { id: 007, name: 1, plan: 7 }
- { id: 5, name: 01, plan: 7 }
- { id: 6, name: 1, plan: 007 }
END
cat >documents.yaml <<END
id: deep
source: { ingest: { token: { env: TOKEN } } }
codec: { ndjson: {} }
sink: { sqlite: { path: feeds.db, table: deep, columns: { a: $(printf '/a%.0s' {1..200}) } } }
---
catalog: c
from: { file: { path: rows.yaml } }
where: { plan: 7 }
every: 1s
removals: { after: 1s }
flow:
  id: "c.\${id}"
  source: { ingest: { token: { env: TOKEN } } }
  codec: { lines: {} }
  sink: { sqlite: { path: feeds.db, table: "t_\${name}" } }
END

tenure up --name n1 --data n1 --api 127.20.0.1:9070 --peer 127.20.0.1:9071 2>log &
timeout 20 sh -c 'until tenure apply -f documents.yaml; do sleep 0.5; done'
timeout 20 sh -c 'until [ $(tenure flow ls --state running --output ndjson | wc -l) = 4 ]; do sleep 0.1; done'
kill $!
wait $!
tar --owner=0 --group=0 --sort=name -czf "$files/documents.tar.gz" n1 rows.yaml

# A catalog with a sealed column.
catalog: customers
from: { file: { path: customers.csv } }
every: 1s
secrets: [api_key]
flow:
  id: "c.${id}"
  labels: { customer: "${id}" }
  params: { key: "${api_key}" }
  source: { exec: { name: feed, hello: "{position|0} {key}\n" } }
  codec: { ndjson: { position: { at: /seq, order: increasing } } }
  sink: { sqlite: { path: feeds.db, table: "${id}", columns: { seq: /seq, key: /key } } }
---
# A flow with a sealed parameter.
id: sealed
params: { key: { value: key-of-sealed } }
source: { exec: { name: feed, hello: [{ send: "{position|0} {key}\n" }] } }
codec: { ndjson: { position: { at: /seq, order: increasing } } }
sink: { sqlite: { path: feeds.db, table: sealed, columns: { seq: /seq, key: /key }, empty_as_null: true } }
---
# A flow whose position is a checkpoint in the store.
id: posted
source: { exec: { name: feed, hello: "{position|0} posted\n" } }
codec: { ndjson: { position: /seq } }
sink: { http: { url: "http://127.20.0.1:9099/posted", headers: { Authorization: { value: key-of-posted } } } }

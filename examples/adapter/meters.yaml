# One flow for each row of meters.csv. Every flow connects to adapter.py on the node that runs the flow.
catalog: meters
from:
  file: { path: examples/adapter/meters.csv }
flow:
  id: "meter.${meter}"
  params: { meter: "${meter}", key: "${key}" }
  source:
    tcp:
      address: 127.0.0.1:7411
      hello:
        - send: '{"meter": "{meter}", "key": "{key}", "after": {position|0}}'
        - expect: { at: /type, is: ready }
  codec: { ndjson: { where: { /type: reading }, position: { at: /seq, order: increasing } } }
  sink:
    postgres:
      url: { env: PG_URL }
      commits: packed
      table: readings
      columns:
        meter: { param: meter, type: integer }
        seq: { at: /seq, type: bigint }
        measured_at: { at: /time, type: timestamptz, epoch: ms }
        watts: { at: /watts, type: integer }

# A first flow for the Helm chart and the ECS template. Run the sample feed, compose/feed.py, on a host that the nodes
# can reach, and put that host's address in `address`.
id: sample.acme
source:
  tcp: { address: "feed.example.com:9001", hello: "SUBSCRIBE acme FROM {position|0}\n" }
codec: { ndjson: { position: { at: /seq, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: trades
    columns: { symbol: /symbol, seq: { at: /seq, type: bigint }, price: { at: /price, type: numeric } }

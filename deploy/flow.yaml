# A first flow for the Helm chart and the ECS template. Replace the address with that of a host on which you run the
# sample feed, compose/feed.py.
id: sample.acme
source:
  tcp: { address: "feed.example.com:9001", hello: "SUBSCRIBE acme FROM {position|0}\n" }
codec: { ndjson: { position: { at: /seq, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    table: trades
    columns: { symbol: /symbol, seq: { at: /seq, type: bigint }, price: { at: /price, type: numeric } }

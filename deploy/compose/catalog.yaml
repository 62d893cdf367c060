# One flow for each enabled row of the table `feeds`. Every node applies this file when it starts.
catalog: sample
from: { postgres: { url: { env: PG_URL }, query: "select symbol from feeds where enabled" } }
every: 5s
flow:
  id: "sample.${symbol}"
  params: { symbol: "${symbol}" }
  source:
    tcp: { address: "feed:9001", hello: "SUBSCRIBE {symbol} FROM {position|0}\n" }
  codec: { ndjson: { position: { at: /seq, order: increasing } } }
  sink:
    postgres:
      url: { env: PG_URL }
      commits: packed
      table: trades
      columns: { symbol: /symbol, seq: { at: /seq, type: bigint }, price: { at: /price, type: numeric } }

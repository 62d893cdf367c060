# The headers of new blocks from an Ethereum node. All numbers are hexadecimal. After a reorganisation of the chain, a
# number occurs again with another hash. The subscription cannot resume.
id: ethereum.blocks
source:
  websocket:
    url: wss://node.example
    hello:
      - send: '{"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe", "params": ["newHeads"]}'
      - expect: { at: /result }
codec: { ndjson: { where: { /method: eth_subscription } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: blocks
    on_conflict: skip
    columns:
      hash: { at: /params/result/hash, type: text primary key }
      number: { at: /params/result/number, type: bigint, expr: "parseHex(value)" }
      mined_at: { at: /params/result/timestamp, epoch: s, expr: "parseHex(value)" }
supervision: { freshness: 2m }

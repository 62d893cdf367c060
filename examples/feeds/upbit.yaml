# Trades from an exchange that closes a connection after two idle minutes. `keepalive` keeps the connection open.
id: upbit.trades
source:
  websocket:
    url: wss://sg-api.upbit.com/websocket/v1
    hello: '[{"ticket": "tenure"}, {"type": "trade", "codes": ["SGD-BTC"], "is_only_realtime": true}, {"format": "DEFAULT"}]'
    keepalive: { every: 60s, send: PING }
codec: { ndjson: { where: { /type: trade } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: upbit_trades
    columns:
      id: { at: /sequential_id, type: bigint }
      code: /code
      price: { at: /trade_price, type: numeric }
      volume: { at: /trade_volume, type: numeric }

# Trades from HTX (formerly Huobi). Every message from the exchange is compressed with gzip, including its pings. The
# client's messages are plain text. The exchange disconnects a client that ignores two pings. The feed cannot resume.
id: htx.trades
source:
  websocket:
    url: wss://api.huobi.pro/ws
    compression: gzip
    hello:
      - send: '{"sub": "market.btcusdt.trade.detail", "id": "trades"}'
      - expect: { at: /status, is: ok }
    answers:
      - { to: { at: /ping }, send: '{"pong": {/ping}}' }
codec: { ndjson: { each: /tick/data, position: { at: /tradeId, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: htx_trades
    columns:
      id: { at: /tradeId, type: bigint }
      traded_at: { at: /ts, type: timestamptz, epoch: ms }
      side: /direction
      price: { at: /price, type: numeric }
      amount: { at: /amount, type: numeric }
supervision: { freshness: 60s }

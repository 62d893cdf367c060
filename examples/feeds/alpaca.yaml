# Trades of US stocks on the IEX exchange, from Alpaca. Every message is an array. The client must log in within 10
# seconds, and most accounts may have only one connection. The feed cannot resume, so the flow has no position.
id: alpaca.trades
params:
  key: { env: ALPACA_KEY }
  secret: { env: ALPACA_SECRET }
source:
  websocket:
    url: wss://stream.data.alpaca.markets/v2/iex
    hello:
      - expect: { at: /msg, is: connected }
      - send: '{"action": "auth", "key": "{key}", "secret": "{secret}"}'
      - expect: { at: /msg, is: authenticated }
      - send: '{"action": "subscribe", "trades": ["AAPL"]}'
      - expect: { at: /T, is: subscription }
  readers: one
codec: { ndjson: { each: "", where: { /T: t } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: alpaca_trades
    columns:
      id: { at: /i, type: bigint }
      # The feed has nanoseconds, but PostgreSQL keeps only microseconds.
      traded_at: { at: /t, type: timestamptz }
      symbol: /S
      price: { at: /p, type: numeric }
      size: { at: /s, type: integer }
      conditions: { at: /c, type: "text[]" }

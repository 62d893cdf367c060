# Trades of US stocks. Every message is an array, including the responses to the login. The flow has no position,
# because different trades can have the same sequence number and the feed cannot resume from a given number.
id: massive.trades
params: { key: { env: MASSIVE_KEY } }
source:
  websocket:
    url: wss://socket.massive.com/stocks
    hello:
      - expect: { at: /status, is: connected }
      - send: '{"action": "auth", "params": "{key}"}'
      - expect: { at: /status, is: auth_success }
      - send: '{"action": "subscribe", "params": "T.MSFT"}'
  readers: one
codec: { ndjson: { each: "", where: { /ev: T } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: stock_trades
    columns:
      seq: { at: /q, type: bigint }
      symbol: /sym
      price: { at: /p, type: numeric }
      size: { at: /s, type: bigint }

# Trades from OKX's public channel. All numbers are strings, including the time in milliseconds. The feed cannot resume.
# OKX closes a connection after 30 seconds without traffic, so the flow sends `ping` and discards each `pong`.
id: okx.trades
source:
  websocket:
    url: wss://ws.okx.com:8443/ws/v5/public
    hello:
      - send: '{"op": "subscribe", "args": [{"channel": "trades", "instId": "BTC-USDT"}]}'
      - expect: { at: /event, is: subscribe }
    keepalive: { every: 5s, send: ping }
    answers:
      - to: { at: "", is: pong }
codec: { ndjson: { each: /data, position: { at: /tradeId, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: okx_trades
    columns:
      id: { at: /tradeId, type: bigint }
      traded_at: { at: /ts, type: timestamptz, epoch: ms }
      side: /side
      price: { at: /px, type: numeric }
      size: { at: /sz, type: numeric }
supervision: { freshness: 60s }
# OKX sends a notice with this code shortly before it closes a connection for an upgrade.
continuity: { mode: overlap, renew_on: { at: /code, is: "64008" } }

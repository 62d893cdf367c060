# Updates of your own orders, from OKX's private channel. The login is signed with HMAC-SHA256 over the current time.
# Tenure signs again for each connection. OKX accepts a signature for 30 seconds, so the node's clock must be correct.
# The feed cannot resume, so the flow has no position.
id: okx.orders
params:
  key: { env: OKX_KEY }
  passphrase: { env: OKX_PASSPHRASE }
  signature: { hmac: { key: { env: OKX_SECRET }, message: "{now}GET/users/self/verify", encoding: base64 } }
source:
  websocket:
    url: wss://ws.okx.com:8443/ws/v5/private
    hello:
      - send: >-
          {"op": "login", "args": [{"apiKey": "{key}", "passphrase": "{passphrase}", "timestamp": "{now}",
          "sign": "{signature}"}]}
      - expect: { at: /event, is: login }
      - send: '{"op": "subscribe", "args": [{"channel": "orders", "instType": "SPOT"}]}'
      - expect: { at: /event, is: subscribe }
    keepalive: { every: 5s, send: ping }
    answers:
      - to: { at: "", is: pong }
codec: { ndjson: { each: /data } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: okx_orders
    # OKX sends an empty string for a missing value, such as the fill price of an open order.
    empty_as_null: true
    columns:
      order_id: { at: /ordId, type: bigint }
      updated_at: { at: /uTime, type: timestamptz, epoch: ms }
      instrument: /instId
      state: /state
      fill_price: { at: /fillPx, type: numeric }
      filled_at: { at: /fillTime, type: timestamptz, epoch: ms }

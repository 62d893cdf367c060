# Trades from a futures exchange, stored as one record per trade. The raw trades channel requires a login. The exchange
# sends a heartbeat request every 30 seconds, and `answers` replies to it.
id: deribit.trades
params:
  client_id: { env: DERIBIT_ID }
  client_secret: { env: DERIBIT_SECRET }
source:
  websocket:
    url: wss://www.deribit.com/ws/api/v2
    hello:
      - send: >-
          {"jsonrpc": "2.0", "id": 1, "method": "public/auth", "params": {"grant_type": "client_credentials",
          "client_id": "{client_id}", "client_secret": "{client_secret}"}}
      - expect: { at: /result/access_token }
      - send: '{"jsonrpc": "2.0", "id": 2, "method": "public/set_heartbeat", "params": {"interval": 30}}'
      - expect: { at: /result, is: ok }
      - send: >-
          {"jsonrpc": "2.0", "id": 3, "method": "private/subscribe",
          "params": {"channels": ["trades.BTC-PERPETUAL.raw"]}}
      - expect: { at: /id, is: 3 }
    answers:
      - to: { at: /params/type, is: test_request }
        send: '{"jsonrpc": "2.0", "id": 4, "method": "public/test"}'
codec: { ndjson: { each: /params/data, where: { /instrument_name: BTC-PERPETUAL }, position: { at: /trade_seq, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: deribit_trades
    columns:
      seq: { at: /trade_seq, type: bigint }
      price: { at: /price, type: numeric }
      amount: { at: /amount, type: numeric }
      direction: /direction
supervision: { freshness: 60s }
# Deribit allows 32 connections per IP address, so a new connection can open before the old one closes.
continuity: { mode: overlap }

# Trades from Kraken's public WebSocket API, version 2. Each connection starts with a snapshot of the last 50 trades.
# The snapshot fills a short gap after a reconnect, and `order: increasing` drops the trades that are already stored.
# Trade IDs are counted per symbol, so use one flow for each symbol.
#
# Kraken's private channels need a token from a REST call that is signed with HMAC-SHA512. Tenure cannot make that call.
id: kraken.trades
source:
  websocket:
    url: wss://ws.kraken.com/v2
    hello:
      - send: '{"method": "subscribe", "params": {"channel": "trade", "symbol": ["BTC/USD"], "snapshot": true}}'
      - expect: { at: /success, is: true }
codec: { ndjson: { each: /data, where: { ^/channel: trade }, position: { at: /trade_id, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: kraken_trades
    columns:
      id: { at: /trade_id, type: bigint }
      traded_at: { at: /timestamp, type: timestamptz }
      side: /side
      price: { at: /price, type: numeric }
      quantity: { at: /qty, type: numeric }
supervision: { freshness: 5m }

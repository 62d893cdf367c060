# Trades from Coinbase Exchange. The client must subscribe within 5 seconds. Each connection starts with the latest
# trade, as a `last_match`. The primary key removes that trade if it is already stored. Trade IDs are counted per
# product, so use one table for each product. The feed cannot resume, so the flow has no position.
id: coinbase.trades
source:
  websocket:
    url: wss://ws-feed.exchange.coinbase.com
    hello:
      - send: '{"type": "subscribe", "product_ids": ["BTC-USD"], "channels": ["matches"]}'
      - expect: { at: /type, is: subscriptions }
codec: { ndjson: { where: { /type: [match, last_match] } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: coinbase_trades
    on_conflict: skip
    columns:
      id: { at: /trade_id, type: bigint primary key }
      traded_at: { at: /time, type: timestamptz }
      maker_side: /side
      price: { at: /price, type: numeric }
      size: { at: /size, type: numeric }
supervision: { freshness: 60s }
# An account may subscribe ten times to one channel of a product. The primary key removes what both connections deliver.
continuity: { mode: overlap }
# In a cluster, use this line instead. A second node then reads the feed too, and takes over if the first one fails.
# continuity: { mode: standby, window: 2m }

# Changes to the order book of Coinbase Exchange. The `level2` channel requires a subscription that is signed with
# HMAC-SHA256 over the current time. Coinbase accepts a signature for 30 seconds, so the node's clock must be correct.
#
# This flow stores one row for each change. It filters out the snapshot of the book that starts each connection, so the
# rows are not enough to rebuild the book. The feed cannot resume, so the flow has no position.
id: coinbase.book
params:
  key: { env: COINBASE_KEY }
  passphrase: { env: COINBASE_PASSPHRASE }
  signature:
    hmac:
      key: { env: COINBASE_SECRET }
      key_encoding: base64
      message: "{now}GET/users/self/verify"
      encoding: base64
source:
  websocket:
    url: wss://ws-feed.exchange.coinbase.com
    hello:
      - send: >-
          {"type": "subscribe", "product_ids": ["BTC-USD"], "channels": ["level2"],
          "key": "{key}", "passphrase": "{passphrase}", "timestamp": "{now}", "signature": "{signature}"}
      - expect: { at: /type, is: subscriptions }
codec: { ndjson: { each: /changes } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: coinbase_book_changes
    columns:
      # Each change is an array of side, price and size. The time is in the enclosing message.
      changed_at: { at: ^/time, type: timestamptz }
      side: /0
      price: { at: /1, type: numeric }
      size: { at: /2, type: numeric }
supervision: { freshness: 60s }

# Trades from an exchange that closes every connection after 24 hours. The exchange accepts 300 new connections per five
# minutes from one IP address. If you run many such flows, add that limit to tenure.toml:
#   [connection-limits]
#   "stream.binance.com" = "300/5m"
id: binance.trades
source:
  websocket: { url: "wss://stream.binance.com:9443/ws/btcusdt@trade" }
codec: { ndjson: { where: { /e: trade }, position: { at: /t, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: binance_trades
    columns:
      id: { at: /t, type: bigint }
      price: { at: /p, type: numeric }
      quantity: { at: /q, type: numeric }
supervision: { freshness: 60s }
# A new connection replaces the old one before the exchange closes it, and whenever the flow moves.
continuity: { mode: overlap, renew_every: 23h }

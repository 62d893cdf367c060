# Prices from a betting exchange, sent as lines of JSON over TLS. The client must log in first, within 15 seconds of
# connecting. `tls_cert` is the client certificate that the account uses to log in.
id: betfair.prices
params:
  app: { env: BETFAIR_APP }
  session: { env: BETFAIR_SESSION }
source:
  tcp:
    address: stream-api.betfair.com:443
    tls: true
    tls_cert: /etc/tenure/betfair.pem
    hello:
      - expect: { at: /op, is: connection }
      - send: "{\"op\": \"authentication\", \"id\": 1, \"appKey\": \"{app}\", \"session\": \"{session}\"}\r\n"
      - expect: { at: /statusCode, is: SUCCESS }
      - send: "{\"op\": \"marketSubscription\", \"id\": 2, \"heartbeatMs\": 5000, \"marketFilter\": {\"eventTypeIds\": [\"1\"]}}\r\n"
      - expect: { at: /statusCode, is: SUCCESS }
# A message has an array of markets, each with an array of the runners whose prices have changed.
codec: { ndjson: { each: [/mc, /rc], where: { ^/op: mcm, ^/ct: [null, SUB_IMAGE] } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: betfair_prices
    columns:
      published: { at: ^/pt, type: bigint }
      market: ../id
      runner: { at: /id, type: bigint }
      last_price: { at: /ltp, type: numeric }
supervision: { freshness: 5m, reconnect: 15m }

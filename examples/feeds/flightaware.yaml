# Aircraft positions from FlightAware Firehose, as lines of JSON over TLS. All values are strings.
#
# The first connection asks for `live` data. Later connections send `pitr` and the stored position, which is a time in
# whole seconds. Many messages share one second, and Firehose sends that second again. The node recognises the repeats
# among its most recent records. On a busy feed, or after the flow has moved, records of that second can be missed or
# rejected.
id: flightaware.positions
params:
  user: { env: FLIGHTAWARE_USER }
  key: { env: FLIGHTAWARE_KEY }
source:
  tcp:
    address: firehose.flightaware.com:1501
    tls: true
    hello: "{position?pitr $|live} username {user} password {key} events \"position\" keepalive 60\n"
codec: { ndjson: { where: { /type: position }, position: { at: /pitr, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: flight_positions
    columns:
      reported_at: { at: /clock, type: timestamptz, epoch: s }
      flight: /ident
      latitude: { at: /lat, type: double precision }
      longitude: { at: /lon, type: double precision }
      altitude_feet: { at: /alt, type: integer }
      speed_knots: { at: /gs, type: integer }
# FlightAware recommends a new connection after five minutes without a message.
supervision: { freshness: 2m, reconnect: 5m }

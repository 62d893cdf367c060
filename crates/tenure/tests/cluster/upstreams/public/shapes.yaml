# Made-up messages in the shapes of public feeds. An entry without `columns` uses the example with its name.
samsara:
  message:
    data:
      - id: v1
        gps: [{ time: "2026-01-05T15:04:00Z", latitude: 52.1, longitude: 13.2 }, { time: "2026-01-05T15:04:01Z", latitude: 52.2 }]
      - { id: v2, gps: [{ time: "2026-01-05T15:04:00Z", latitude: 48.1, longitude: 11.5 }] }
      - { id: v3 }
    pagination: { endCursor: c1, hasNextPage: false }
  table:
    - latitude numeric | longitude numeric | seen_at timestamptz | vehicle text
    - 48.1 | 11.5 | 2026-01-05 15:04:00+00 | v2
    - 52.1 | 13.2 | 2026-01-05 15:04:00+00 | v1
    - 52.2 | NULL | 2026-01-05 15:04:01+00 | v1
betfair:
  message:
    op: mcm
    pt: 1767625445000
    mc: [{ id: "1.1", rc: [{ id: 7, ltp: 4.7 }, { id: 8, ltp: 2.1 }] }, { id: "1.2", rc: [{ id: 9, ltp: 1.5 }] }]
  table:
    - last_price numeric | market text | published bigint | runner bigint
    - 1.5 | 1.2 | 1767625445000 | 9
    - 2.1 | 1.1 | 1767625445000 | 8
    - 4.7 | 1.1 | 1767625445000 | 7
open-meteo:
  message: { hourly: { time: ["2026-01-05T00:00", "2026-01-05T01:00", "2026-01-05T02:00"], temperature_2m: [1.5, null, 0.7] } }
  table:
    - celsius numeric | hour timestamptz
    - 0.7 | 2026-01-05 02:00:00+00
    - 1.5 | 2026-01-05 00:00:00+00
    - NULL | 2026-01-05 01:00:00+00
ethereum:
  message: { method: eth_subscription, params: { result: { hash: "0xab", number: "0x1b4", timestamp: "0x695bd2e5" } } }
  table:
    - hash text | mined_at timestamptz | number bigint
    - 0xab | 2026-01-05 15:04:05+00 | 436
# The JSON that a Protobuf message of this feed is converted to.
gtfs:
  ndjson: { each: [/entity, /trip_update/stop_time_update] }
  columns: { trip: ../id, stop: /stop_id, arrives_at: { at: /arrival/time, epoch: s } }
  message:
    entity:
      - { id: t1, trip_update: { stop_time_update: [{ stop_id: a, arrival: { time: 1767625445 } }, { stop_id: b }] } }
      - { id: alert }
      - { id: t2, trip_update: { stop_time_update: [{ stop_id: c, arrival: { time: 1767625446 } }] } }
  table:
    - arrives_at timestamptz | stop text | trip text
    - 2026-01-05 15:04:05+00 | a | t1
    - 2026-01-05 15:04:06+00 | c | t2
    - NULL | b | t1
coinbase_advanced:
  ndjson: { each: [/events, /trades], where: { ^/channel: market_trades } }
  columns: { id: { at: /trade_id, type: bigint }, kind: ../type, price: { at: /price, type: numeric } }
  message:
    channel: market_trades
    events:
      - { type: snapshot, trades: [{ trade_id: "1", price: "10.50" }, { trade_id: "2", price: "10.51" }] }
      - { type: update, trades: [{ trade_id: "3", price: "10.52" }] }
  table:
    - id bigint | kind text | price numeric
    - 1 | snapshot | 10.50
    - 2 | snapshot | 10.51
    - 3 | update | 10.52
formula_1:
  ndjson: { each: [{ members: /arguments/1/Lines }], where: { ^/arguments/0: TimingData } }
  columns:
    car: { at: "{key}", type: integer }
    place: { at: /Position, type: integer }
    sent_at: { at: ^/arguments/2, type: timestamptz }
  message:
    target: feed
    arguments: [TimingData, { Lines: { "44": { Position: "1" }, "16": { Position: "2" } } }, "2026-01-05T15:04:01Z"]
  table:
    - car integer | place integer | sent_at timestamptz
    - 16 | 2 | 2026-01-05 15:04:01+00
    - 44 | 1 | 2026-01-05 15:04:01+00
home_assistant:
  ndjson: { each: "" }
  columns:
    entity: /event/data/entity_id
    state: { at: /event/data/new_state/state, type: numeric, expr: "value in ['unavailable', 'unknown'] ? null : value" }
  message:
    - event: { data: { entity_id: sensor.hall, new_state: { state: unavailable } } }
    - event: { data: { entity_id: sensor.roof, new_state: { state: "21.50" } } }
  table:
    - entity text | state numeric
    - sensor.hall | NULL
    - sensor.roof | 21.50

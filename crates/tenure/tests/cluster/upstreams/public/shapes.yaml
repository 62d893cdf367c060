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
# The feed sends each element of this list as a separate line.
oanda:
  ndjson: { each: "", where: { /type: PRICE } }
  columns:
    instrument: /instrument
    bid: { at: /bids/0/price, type: numeric }
    ask: { at: /asks/0/price, type: numeric }
    quoted_at: { at: /time, type: timestamptz }
  message:
    - { type: PRICE, instrument: EUR_USD, time: "2026-01-05T15:04:05.123456000Z", bids: [{ price: "1.17010" }], asks: [{ price: "1.17024" }] }
    - { type: HEARTBEAT, time: "2026-01-05T15:04:06.000000000Z" }
    - { type: PRICE, instrument: USD_JPY, time: "2026-01-05T15:04:07.500000000Z", bids: [], asks: [{ price: "156.420" }, { price: "156.425" }] }
  table:
    - ask numeric | bid numeric | instrument text | quoted_at timestamptz
    - 1.17024 | 1.17010 | EUR_USD | 2026-01-05 15:04:05.123456+00
    - 156.420 | NULL | USD_JPY | 2026-01-05 15:04:07.5+00
opensky:
  ndjson: { each: /states }
  columns:
    aircraft: /0
    callsign: { at: /1, expr: "value == null ? null : value.trim()" }
    located_at: { at: /3, epoch: s }
    longitude: { at: /5, type: numeric }
    latitude: { at: /6, type: numeric }
    on_ground: { at: /8, type: boolean }
  message:
    time: 1767625450
    states:
      - ["47a0b1", "TNR1    ", Norway, 1767625445, 1767625446, 11.1, 60.2, 3810.5, false, 146.1, 12.5, 0, null, 3850.2, "0421", false, 0]
      - ["47a0b2", null, Norway, null, 1767625440, null, null, null, true, 0, null, null, null, null, null, false, 0]
  table:
    - aircraft text | callsign text | latitude numeric | located_at timestamptz | longitude numeric | on_ground boolean
    - 47a0b1 | TNR1 | 60.2 | 2026-01-05 15:04:05+00 | 11.1 | false
    - 47a0b2 | NULL | NULL | NULL | NULL | true
gbfs:
  ndjson: { each: /data/stations }
  columns:
    station: /station_id
    bicycles: { at: /num_bikes_available, type: integer }
    is_renting: { at: /is_renting, type: boolean }
    reported_at: { at: /last_reported, epoch: s }
  message:
    version: "2.3"
    data:
      stations:
        - { station_id: s1, num_bikes_available: 7, is_renting: true, last_reported: 1767625445 }
        - { station_id: s2, num_bikes_available: 0, is_renting: false, last_reported: 1767625385 }
  table:
    - bicycles integer | is_renting boolean | reported_at timestamptz | station text
    - 0 | false | 2026-01-05 15:03:05+00 | s2
    - 7 | true | 2026-01-05 15:04:05+00 | s1
okta:
  ndjson: { each: "" }
  columns:
    actor: /actor/alternateId
    address: { at: /client/ipAddress, type: inet }
    event: /eventType
    published_at: { at: /published, type: timestamptz }
  message:
    - { published: "2026-01-05T15:04:05.120Z", eventType: user.session.start, actor: { alternateId: wren@example.com }, client: { ipAddress: 192.0.2.9 } }
    - { published: "2026-01-05T15:04:06.000Z", eventType: user.account.lock, actor: { alternateId: lark@example.com }, client: { ipAddress: null } }
  table:
    - actor text | address inet | event text | published_at timestamptz
    - lark@example.com | NULL | user.account.lock | 2026-01-05 15:04:06+00
    - wren@example.com | 192.0.2.9/32 | user.session.start | 2026-01-05 15:04:05.12+00
# The feed sends each element of this list as a separate WebSocket message.
tibber:
  ndjson: { each: "", where: { /type: next } }
  columns:
    measured_at: { at: /payload/data/liveMeasurement/timestamp, type: timestamptz }
    watts: { at: /payload/data/liveMeasurement/power, type: numeric }
  message:
    - { type: connection_ack }
    - { id: "1", type: next, payload: { data: { liveMeasurement: { timestamp: "2026-01-05T16:04:05.000+01:00", power: 1520 } } } }
    - { id: "1", type: next, payload: { data: { liveMeasurement: { timestamp: "2026-01-05T16:04:07.500+01:00", power: 1498.5 } } } }
  table:
    - measured_at timestamptz | watts numeric
    - 2026-01-05 15:04:05+00 | 1520
    - 2026-01-05 15:04:07.5+00 | 1498.5
things_stack:
  ndjson: { each: /uplink_message/rx_metadata }
  columns:
    device: ^/end_device_ids/device_id
    celsius: { at: ^/uplink_message/decoded_payload/temperature, type: numeric }
    gateway: /gateway_ids/gateway_id
    rssi: { at: /rssi, type: numeric }
    seen_at: { at: ^/received_at, type: timestamptz }
  message:
    end_device_ids: { device_id: cellar }
    received_at: "2026-01-05T15:04:05.123456789Z"
    uplink_message:
      decoded_payload: { temperature: 8.25 }
      rx_metadata: [{ gateway_ids: { gateway_id: mast }, rssi: -112 }, { gateway_ids: { gateway_id: roof }, rssi: -71 }]
  table:
    - celsius numeric | device text | gateway text | rssi numeric | seen_at timestamptz
    - 8.25 | cellar | mast | -112 | 2026-01-05 15:04:05.123457+00
    - 8.25 | cellar | roof | -71 | 2026-01-05 15:04:05.123457+00
shopify:
  ndjson: { each: [/orders, /line_items] }
  columns:
    order_id: { at: ../id, type: bigint }
    ordered_at: { at: ../created_at, type: timestamptz }
    price: { at: /price, type: numeric }
    quantity: { at: /quantity, type: integer }
    sku: /sku
  message:
    orders:
      - id: 5000000000001
        created_at: "2026-01-05T10:04:05-05:00"
        line_items: [{ sku: LAMP, quantity: 1, price: "49.90" }, { sku: WICK, quantity: 3, price: "2.50" }]
      - { id: 5000000000002, created_at: "2026-01-05T19:30:00-05:00", line_items: [{ sku: null, quantity: 1, price: "15.00" }] }
  table:
    - order_id bigint | ordered_at timestamptz | price numeric | quantity integer | sku text
    - 5000000000001 | 2026-01-05 15:04:05+00 | 2.50 | 3 | WICK
    - 5000000000001 | 2026-01-05 15:04:05+00 | 49.90 | 1 | LAMP
    - 5000000000002 | 2026-01-06 00:30:00+00 | 15.00 | 1 | NULL
# This feed counts its timestamps in British local time, so these columns would be an hour late in summer.
network_rail:
  ndjson: { each: "", where: { /header/msg_type: "0003" } }
  columns:
    train: /body/train_id
    event: /body/event_type
    moved_at: { at: /body/actual_timestamp, epoch: ms }
    planned_at: { at: /body/planned_timestamp, epoch: ms, expr: "value == '' ? null : value" }
  message:
    - { header: { msg_type: "0001" }, body: { train_id: 871A01MA05 } }
    - header: { msg_type: "0003" }
      body: { train_id: 871A01MA05, event_type: DEPARTURE, actual_timestamp: "1767625440000", planned_timestamp: "1767625320000" }
    - header: { msg_type: "0003" }
      body: { train_id: 872B02MB05, event_type: ARRIVAL, actual_timestamp: "1767625500000", planned_timestamp: "" }
  table:
    - event text | moved_at timestamptz | planned_at timestamptz | train text
    - ARRIVAL | 2026-01-05 15:05:00+00 | NULL | 872B02MB05
    - DEPARTURE | 2026-01-05 15:04:00+00 | 2026-01-05 15:02:00+00 | 871A01MA05
xero:
  ndjson: { each: /Invoices }
  columns:
    invoice: /InvoiceNumber
    total: { at: /Total, type: numeric }
    due_on: { at: /DueDate, type: date, epoch: ms, expr: "value.extract('-?[0-9]+')" }
    updated_at: { at: /UpdatedDateUTC, epoch: ms, expr: "value.extract('-?[0-9]+')" }
  message:
    Invoices:
      - { InvoiceNumber: INV-7, Total: 57.45, DueDate: "/Date(1770163200000+0000)/", UpdatedDateUTC: "/Date(1767625445320+0000)/" }
      - { InvoiceNumber: INV-8, Total: 120.75, UpdatedDateUTC: "/Date(1767625446000+0000)/" }
  table:
    - due_on date | invoice text | total numeric | updated_at timestamptz
    - 2026-02-04 | INV-7 | 57.45 | 2026-01-05 15:04:05.32+00
    - NULL | INV-8 | 120.75 | 2026-01-05 15:04:06+00
# The JSON that an XML document of this feed is converted to. A price starts at `period_start + (point - 1) * resolution`.
entsoe:
  ndjson: { each: [/Publication_MarketDocument/TimeSeries, /Period, /Point] }
  columns:
    period_start: { at: ../timeInterval/start, type: timestamptz }
    point: { at: /position, type: integer }
    price: { at: /price.amount, type: numeric }
    resolution: { at: ../resolution, type: interval }
  message:
    Publication_MarketDocument:
      TimeSeries:
        - Period:
            timeInterval: { start: "2026-01-04T23:00Z" }
            resolution: PT15M
            Point: [{ position: "1", price.amount: "84.10" }, { position: "2", price.amount: "-0.05" }]
        - Period: { timeInterval: { start: "2026-01-05T23:00Z" }, resolution: PT60M, Point: { position: "1", price.amount: "91.37" } }
  table:
    - period_start timestamptz | point integer | price numeric | resolution interval
    - 2026-01-04 23:00:00+00 | 1 | 84.10 | 00:15:00
    - 2026-01-04 23:00:00+00 | 2 | -0.05 | 00:15:00
    - 2026-01-05 23:00:00+00 | 1 | 91.37 | 01:00:00

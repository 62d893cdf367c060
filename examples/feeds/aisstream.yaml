# Positions of ships in the North Sea, from aisstream.io, which decodes AIS messages into JSON. The client must
# subscribe within 3 seconds, and gets no confirmation. The feed cannot resume, so the flow has no position.
id: aisstream.positions
params: { key: { env: AISSTREAM_KEY } }
source:
  websocket:
    url: wss://stream.aisstream.io/v0/stream
    hello:
      # A bounding box is two corners, each as [latitude, longitude].
      - send: '{"APIKey": "{key}", "BoundingBoxes": [[[51, -2], [61, 9]]], "FilterMessageTypes": ["PositionReport"]}'
codec: { ndjson: { where: { /MessageType: PositionReport } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: ship_positions
    columns:
      # The time looks like `2026-03-14 09:26:53.318353 +0000 UTC`, which PostgreSQL cannot parse by itself.
      seen_at: { at: /MetaData/time_utc, type: timestamptz, format: "%Y-%m-%d %H:%M:%S%.f %z UTC" }
      mmsi: { at: /MetaData/MMSI, type: integer }
      name: /MetaData/ShipName
      latitude: { at: /Message/PositionReport/Latitude, type: double precision }
      longitude: { at: /Message/PositionReport/Longitude, type: double precision }
      speed_knots: { at: /Message/PositionReport/Sog, type: real }
supervision: { freshness: 60s }

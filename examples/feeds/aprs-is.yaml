# Amateur radio packets from within 200 km of Oslo, from APRS-IS. Each line is `SOURCE>DESTINATION,PATH:BODY`.
# Set APRS_CALLSIGN to your callsign. The passcode -1 logs in to receive only. The feed cannot resume.
#
# THE BODY IS ONLY PARTLY DECODED. The pattern reads plain position reports, as degrees and minutes. Compressed and
# Mic-E positions, weather and telemetry need an APRS parser, and are stored only in `body`. A packet that contains a
# NUL byte is rejected, because PostgreSQL cannot store that byte in text.
id: aprs-is.packets
params: { callsign: { env: APRS_CALLSIGN } }
source:
  tcp:
    address: rotate.aprs2.net:14580
    hello: "user {callsign} pass -1 vers tenure-example 1.0 filter r/59.9/10.7/200\r\n"
codec:
  regex:
    # Packets have no declared encoding. A packet that is not valid UTF-8 is read as Latin-1.
    charset: latin1
    # The server's greeting, its response to the login and its heartbeats start with #.
    ignore: "^#"
    pattern: |-
      (?x) ^ (?<source>[^>]+) > (?<destination>[^,:]+) (?: , (?<path>[^:]+) )? :
      (?<body>
        (?: (?: [!=] | [/@]\d{6}[zh/] )
            (?<lat_degrees>\d{2}) (?<lat_minutes>\d{2}\.\d{2}) (?<north_south>[NS]) .
            (?<lon_degrees>\d{3}) (?<lon_minutes>\d{2}\.\d{2}) (?<east_west>[EW]) )?
        .* ) $
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: aprs_packets
    columns:
      # Most packets have no time of their own.
      received_at: { meta: received_at, type: timestamptz }
      source: /source
      destination: /destination
      path: /path
      lat_degrees: { at: /lat_degrees, type: smallint }
      lat_minutes: { at: /lat_minutes, type: numeric }
      north_south: /north_south
      lon_degrees: { at: /lon_degrees, type: smallint }
      lon_minutes: { at: /lon_minutes, type: numeric }
      east_west: /east_west
      body: /body
supervision: { freshness: 5m }

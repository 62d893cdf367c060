# Messages from aircraft, from your own ADS-B receiver. Receivers such as dump1090 and readsb send them on port 30003 as
# CSV without a header, in the SBS-1 (BaseStation) format. Each kind of message fills only some of the fields, and the
# empty fields are stored as NULL. The feed cannot resume, so the flow has no position.
id: adsb.messages
source:
  tcp: { address: "receiver.example:30003" }
codec:
  csv:
    fields:
      [type, transmission, session, aircraft, icao, flight, date, time, logged_date, logged_time, callsign, altitude,
       speed, track, latitude, longitude, vertical_rate, squawk, alert, emergency, ident, on_ground]
    where: { /type: MSG }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: aircraft_messages
    columns:
      # The date and the time are two fields, in the receiver's time zone. Tenure reads them as UTC, so run the receiver
      # in UTC.
      sent_at: { at: /date, time_at: /time, type: timestamptz, format: "%Y/%m/%d %H:%M:%S%.f" }
      icao: /icao
      transmission: { at: /transmission, type: smallint }
      callsign: /callsign
      altitude_feet: { at: /altitude, type: integer }
      speed_knots: { at: /speed, type: real }
      latitude: { at: /latitude, type: double precision }
      longitude: { at: /longitude, type: double precision }
      # A squawk code has four octal digits, and its leading zeros matter.
      squawk: /squawk

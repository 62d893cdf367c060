# BGP updates from one route collector of the RIPE NCC's RIS Live. Put your application's name in `client`.
# The feed cannot resume, so the flow has no position. RIS Live disconnects a client that reads too slowly.
id: ris-live.updates
source:
  websocket:
    url: wss://ris-live.ripe.net/v1/ws/?client=tenure-example
    hello:
      - send: >-
          {"type": "ris_subscribe",
          "data": {"host": "rrc21", "type": "UPDATE", "socketOptions": {"acknowledge": true}}}
      - expect: { at: /type, is: ris_subscribe_ok }
codec: { ndjson: { where: { /type: ris_message } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: bgp_updates
    columns:
      # The time is in seconds, with a fraction.
      seen_at: { at: /data/timestamp, type: timestamptz, epoch: s }
      peer: { at: /data/peer, type: inet }
      peer_asn: { at: /data/peer_asn, type: bigint }
      # A path can contain an AS set as a nested array, so it does not fit in bigint[].
      as_path: { at: /data/path, type: jsonb }
      announcements: { at: /data/announcements, type: jsonb }
      withdrawals: { at: /data/withdrawals, type: "cidr[]" }
supervision: { freshness: 60s }

# The positions of a fleet's vehicles, as pages of JSON. A page has an array of vehicles, each with an array of positions.
# The last page has a cursor too, which the next poll sends.
id: samsara.positions
params: { token: { env: SAMSARA_TOKEN } }
source:
  http:
    url: "https://api.samsara.com/fleet/vehicles/stats/feed?types=gps{position?&after=$}"
    headers: { Authorization: "Bearer {token}" }
    every: 10s
    has_more: { at: /pagination/hasNextPage, is: true }
codec: { ndjson: { each: [/data, /gps], position: ^/pagination/endCursor } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: vehicle_positions
    columns:
      vehicle: ../id
      seen_at: { at: /time, type: timestamptz }
      latitude: { at: /latitude, type: numeric }
      longitude: { at: /longitude, type: numeric }

# An hourly weather forecast. The response has one array of times in UTC, and a parallel array for each quantity.
# Each poll returns the entire forecast, which replaces the stored values.
id: open-meteo.berlin
source:
  http:
    url: "https://api.open-meteo.com/v1/forecast?latitude=52.52&longitude=13.41&hourly=temperature_2m"
    every: 1h
codec: { ndjson: { each: [/hourly/time] } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: forecast
    key: [hour]
    on_conflict: update
    columns:
      hour: { at: "", format: "%Y-%m-%dT%H:%M" }
      celsius: { at: "^/hourly/temperature_2m/{index}", type: numeric }

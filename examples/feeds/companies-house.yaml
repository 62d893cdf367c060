# Changes to the profiles of UK companies, as lines of JSON in one long HTTP response. Empty lines are heartbeats.
# The stream key is the user name of HTTP basic authentication, and the password is empty.
#
# The first request has no `timepoint`, and starts with the current events. Later requests resume from the stored one.
# The response is 416 if that timepoint is too old. `tenure flow restart --from-start` then skips to the current events.
id: companies-house.profiles
params: { key: { env: COMPANIES_HOUSE_KEY } }
source:
  http: { url: "https://{key}:@stream.companieshouse.gov.uk/companies{position??timepoint=$}" }
codec: { ndjson: { position: { at: /event/timepoint, order: increasing } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: company_changes
    columns:
      timepoint: { at: /event/timepoint, type: bigint }
      # This time has no time zone, so the column has none either.
      published_at: { at: /event/published_at, type: timestamp }
      change: /event/type
      company_number: /resource_id
      name: /data/company_name
      incorporated_on: { at: /data/date_of_creation, type: date }
      sic_codes: { at: /data/sic_codes, type: "text[]" }

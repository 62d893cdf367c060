# Edits of the English Wikipedia, from Wikimedia EventStreams, as server-sent events. Wikimedia asks for a User-Agent
# that says how to contact you, and closes every connection after 15 minutes.
#
# Tenure resumes with the last event's ID in `Last-Event-ID`. That ID holds timestamps, so events from the same
# millisecond can be repeated or missed after a reconnect. The primary key removes the repeats.
id: wikimedia.edits
source:
  http:
    url: https://stream.wikimedia.org/v2/stream/recentchange
    events: true
    headers: { User-Agent: "tenure-example/1.0 (you@example.com)" }
codec:
  ndjson:
    # The filter on the domain also removes Wikimedia's test events, whose domain is `canary`.
    where: { /data/meta/domain: en.wikipedia.org, /data/type: [edit, new] }
    position: /id
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: wikipedia_edits
    on_conflict: skip
    columns:
      id: { at: /data/meta/id, type: uuid primary key }
      edited_at: { at: /data/timestamp, type: timestamptz, epoch: s }
      title: /data/title
      editor: /data/user
      is_bot: { at: /data/bot, type: boolean }
      old_length: { at: /data/length/old, type: integer }
      new_length: { at: /data/length/new, type: integer }
supervision: { freshness: 60s }

# New Bluesky posts, from Jetstream. `time_us` is both the event's time in microseconds and the cursor to resume from.
# The first connection has no cursor, and starts with the current events.
#
# Jetstream sometimes sends events slightly out of order. Tenure stores a late event, but misses it if the connection
# breaks just before it. Jetstream's compression needs a custom zstd dictionary, which Tenure does not support.
id: bluesky.posts
source:
  websocket:
    url: "wss://jetstream2.us-east.bsky.network/subscribe?wantedCollections=app.bsky.feed.post{position?&cursor=$}"
codec:
  ndjson:
    # Account and identity events arrive regardless of `wantedCollections`.
    where: { /kind: commit, /commit/operation: create }
    position: { at: /time_us, order: increasing }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: bluesky_posts
    columns:
      seen_at: { at: /time_us, type: timestamptz, epoch: us }
      author: /did
      record_key: /commit/rkey
      languages: { at: /commit/record/langs, type: "text[]" }
      text: /commit/record/text
supervision: { freshness: 60s }

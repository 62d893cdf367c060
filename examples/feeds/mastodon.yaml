# Public posts from a Mastodon server. Replace the host with your server's streaming host. The token must belong to a
# user, and needs the scope `read:statuses`. The feed cannot resume, so the flow has no position.
id: mastodon.posts
params: { token: { env: MASTODON_TOKEN } }
source:
  websocket:
    url: wss://mastodon.example/api/v1/streaming
    headers: { Authorization: "Bearer {token}" }
    hello: '{"type": "subscribe", "stream": "public"}'
codec:
  ndjson:
    # The post is JSON inside a string. `parse_json` lets pointers such as /payload/id reach into it.
    parse_json: [/payload]
    # An `update` is a new post. Edits (`status.update`) and deletions (`delete`) are filtered out.
    where: { /event: update }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: mastodon_posts
    columns:
      # The API defines IDs as strings, although Mastodon's own are numbers.
      id: /payload/id
      created_at: { at: /payload/created_at, type: timestamptz }
      account: /payload/account/acct
      language: /payload/language
      is_sensitive: { at: /payload/sensitive, type: boolean }
      content: /payload/content
      tags: { at: /payload/tags, type: jsonb }

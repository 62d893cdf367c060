# New TLS certificates from the Certificate Transparency logs, through a Certstream server. The public server is only a
# demonstration, so run your own for serious use. A server disconnects a client that sends no ping for a minute.
# The feed cannot resume, so the flow has no position.
id: certstream.certificates
source:
  websocket:
    url: wss://certstream.calidog.io/
    keepalive: { every: 5s }
codec: { ndjson: { where: { /message_type: certificate_update } } }
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: certificates
    columns:
      seen_at: { at: /data/seen, type: timestamptz, epoch: s }
      log: /data/source/name
      log_index: { at: /data/cert_index, type: bigint }
      domains: { at: /data/leaf_cert/all_domains, type: "text[]" }
      expires_at: { at: /data/leaf_cert/not_after, type: timestamptz, epoch: s }
supervision: { freshness: 60s }

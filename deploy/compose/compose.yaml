# Three Tenure nodes, PostgreSQL and a sample feed on one machine. README.md has the instructions.
name: tenure

x-environment: &environment
  TENURE_SECRET: ${TENURE_SECRET:?create .env as README.md describes}
  TENURE_API: 0.0.0.0:7070
  TENURE_PEER: 0.0.0.0:7071
  TENURE_JOIN: tenure1:7071,tenure2:7071,tenure3:7071
  TENURE_BOOTSTRAP_EXPECT: "3"
  TENURE_SHUTDOWN_TIMEOUT: 110s
  TENURE_FLOWS: /etc/tenure/catalog.yaml
  PG_URL: postgres://tenure:${POSTGRES_PASSWORD:?create .env as README.md describes}@postgres:5432/tenure

x-node: &node
  image: ${TENURE_IMAGE:-tenure:0.6.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # This must exceed TENURE_SHUTDOWN_TIMEOUT.
  stop_grace_period: 120s
  healthcheck:
    test: [CMD, tenure, health, --ready]
    interval: 5s
    timeout: 10s
    start_period: 60s
  depends_on:
    postgres: { condition: service_healthy }
    feed: { condition: service_started }

services:
  tenure1:
    <<: *node
    environment: { <<: *environment, TENURE_NAME: tenure1, TENURE_ADVERTISE: tenure1 }
    volumes: ["tenure1:/var/lib/tenure", "./catalog.yaml:/etc/tenure/catalog.yaml:ro"]
    ports: ["127.0.0.1:7070:7070"]

  tenure2:
    <<: *node
    environment: { <<: *environment, TENURE_NAME: tenure2, TENURE_ADVERTISE: tenure2 }
    volumes: ["tenure2:/var/lib/tenure", "./catalog.yaml:/etc/tenure/catalog.yaml:ro"]
    ports: ["127.0.0.1:7080:7070"]

  tenure3:
    <<: *node
    environment: { <<: *environment, TENURE_NAME: tenure3, TENURE_ADVERTISE: tenure3 }
    volumes: ["tenure3:/var/lib/tenure", "./catalog.yaml:/etc/tenure/catalog.yaml:ro"]
    ports: ["127.0.0.1:7090:7070"]

  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: tenure
      POSTGRES_DB: tenure
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?create .env as README.md describes}
    volumes: ["postgres:/var/lib/postgresql/data", "./init.sql:/docker-entrypoint-initdb.d/init.sql:ro"]
    healthcheck:
      # Check over TCP, because the temporary server that runs init.sql listens on a Unix socket only.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, tenure]
      interval: 2s
      start_period: 60s

  feed:
    image: python:3.15-slim
    restart: unless-stopped
    command: [python3, /app/feed.py, "0.0.0.0:9001"]
    init: true
    user: nobody
    read_only: true
    volumes: ["./feed.py:/app/feed.py:ro"]

# A node's volume holds its copy of the store, and up to 1 GiB of spool while PostgreSQL is unavailable.
volumes:
  tenure1:
  tenure2:
  tenure3:
  postgres:

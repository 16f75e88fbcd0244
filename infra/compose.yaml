# A shared control plane with tracing and metrics. Start it from this directory:
#
#     cp .env.example .env         # Then fill in the values.
#     docker compose up -d --build
#
# Then run this on each training machine, replacing CONTROL with the address of the control plane's machine:
#
#     export OTEL_EXPORTER_OTLP_ENDPOINT=http://CONTROL:4318
#     reknit run --ring --nats nats://reknit:PASSWORD@CONTROL:4222 --job digits --nnodes 2:3 --secret-file secret train.py
#
# To add a reduction server (see docs/how-to/slow-networks.md), fill in the last three values of .env, and run this
# on each server machine. The training machines must then export the same REKNIT_SECRET, and omit --secret-file.
#
#     docker compose up -d --build reduction
#
# Web interfaces: the reknit dashboard at http://CONTROL:8080, Jaeger at http://CONTROL:16686, Prometheus at
# http://CONTROL:9090, and Grafana at http://CONTROL:3000. The dashboard asks for this token:
#
#     docker compose exec monitor cat /var/lib/reknit/monitor.token

name: reknit

x-service: &service
  image: reknit:0.5
  build: { context: .., dockerfile: infra/Dockerfile }
  restart: unless-stopped
  depends_on:
    nats: { condition: service_healthy }
  environment: &environment
    REKNIT_ENDPOINT: >-
      {"url": "nats://nats:4222", "user": "reknit", "password": "${REKNIT_NATS_PASSWORD:?see .env.example}",
      "system_user": "system", "system_password": "${REKNIT_NATS_SYSTEM_PASSWORD:?see .env.example}"}
    OTEL_EXPORTER_OTLP_ENDPOINT: http://jaeger:4318
    REKNIT_LOG_FORMAT: json
  # The services read the broker's address and the system account's credentials from REKNIT_ENDPOINT.
  entrypoint: ["python", "-P", "-m"]

services:
  nats:
    image: nats:2.15.1-alpine
    command: ["-c", "/etc/nats/server.conf"]
    restart: unless-stopped
    environment:
      REKNIT_NATS_PASSWORD: ${REKNIT_NATS_PASSWORD:?see .env.example}
      REKNIT_NATS_SYSTEM_PASSWORD: ${REKNIT_NATS_SYSTEM_PASSWORD:?see .env.example}
      REKNIT_NATS_STORE: /data
    ports: ["4222:4222"]
    volumes:
      - ./nats/server.conf:/etc/nats/server.conf:ro
      - nats:/data
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8222/healthz"]
      interval: 2s
      timeout: 2s
      retries: 15

  membership:
    <<: *service
    command: ["reknit.services.membership"]

  shards:
    <<: *service
    command: ["reknit.services.shards"]

  checkpoint:
    <<: *service
    command: ["reknit.services.checkpoint"]
    # The checkpoint service deletes old checkpoints. `reknit run --checkpoint-dir` must use the
    # same path, on storage that all machines share. On a single machine, a bind mount at the same path is sufficient.
    volumes:
      - /checkpoints:/checkpoints

  monitor:
    <<: *service
    command: ["reknit.services.monitor"]
    environment:
      <<: *environment
      REKNIT_MONITOR_HOST: 0.0.0.0
      REKNIT_MONITOR_PORT: "8080"
      REKNIT_MONITOR_ALLOWED_HOSTS: ${REKNIT_MONITOR_ALLOWED_HOSTS:-}
      REKNIT_ALERT_WEBHOOK: ${REKNIT_ALERT_WEBHOOK:-}
      REKNIT_ALERT_SEVERITY: ${REKNIT_ALERT_SEVERITY:-}
    ports: ["8080:8080"]
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/readyz', timeout=2)"]
      interval: 10s
      timeout: 5s
      start_period: 30s

  reduction:
    # The profile keeps a plain `docker compose up` from starting this service.
    profiles: [reduction]
    image: reknit:0.5
    build: { context: .., dockerfile: infra/Dockerfile }
    command: ["service", "reduction"]
    restart: unless-stopped
    # The kernel selects the server's port, so it cannot be published. The server advertises the machine's address on
    # the route to CONTROL_HOST, which therefore must not be a loopback address.
    network_mode: host
    # SIGTERM drains the server, which takes at most REKNIT_GRACE seconds (30 by default).
    stop_grace_period: 45s
    # The server's own variables cannot be marked as required, because Compose also expands those of inactive profiles.
    environment:
      REKNIT_NATS: nats://reknit:${REKNIT_NATS_PASSWORD:?see .env.example}@${CONTROL_HOST:-}:4222
      REKNIT_JOB: ${REKNIT_JOB:-}
      REKNIT_SECRET: ${REKNIT_SECRET:-}
      OTEL_EXPORTER_OTLP_ENDPOINT: http://${CONTROL_HOST:-}:4318
      REKNIT_LOG_FORMAT: json

  jaeger:
    image: cr.jaegertracing.io/jaegertracing/jaeger:2.21.0
    restart: unless-stopped
    # Jaeger stores traces in memory, so they are lost when it restarts.
    environment:
      JAEGER_LISTEN_HOST: 0.0.0.0
    ports:
      - "4318:4318"     # OTLP over HTTP, from services and workers
      - "16686:16686"   # Jaeger UI

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    volumes:
      - ./prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["9090:9090"]

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"     # Viewing is anonymous. Editing requires a login.
      GF_SECURITY_ADMIN_PASSWORD: ${REKNIT_GRAFANA_PASSWORD:?see .env.example}
    volumes:
      - ./grafana/datasource.yaml:/etc/grafana/provisioning/datasources/reknit.yaml:ro
      - ./grafana/provisioning.yaml:/etc/grafana/provisioning/dashboards/reknit.yaml:ro
      - ./grafana/dashboard.json:/var/lib/grafana/dashboards/reknit.json:ro
    ports: ["3000:3000"]

volumes:
  nats:
  prometheus:

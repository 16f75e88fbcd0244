# A shared control plane with tracing and metrics. To watch it handle a failure, run demo.sh.
#
# To deploy it, run these commands in this directory:
#
#     install -m 600 .env.example .env    # Then fill in the values.
#     docker compose up -d --build --wait
#
# Then run this on two or three training machines, in a clone in which reknit is installed. Replace each <NAME> with
# its value in .env. If OTLP_ADDRESS is empty, omit the second line.
#
#     export REKNIT_NATS=nats://reknit:<REKNIT_NATS_PASSWORD>@<CONTROL_HOST>:4222 REKNIT_SECRET=<REKNIT_SECRET>
#     export OTEL_EXPORTER_OTLP_ENDPOINT=http://<CONTROL_HOST>:4318
#     reknit run --ring --job digits --nnodes 2:3 --checkpoint-dir <CHECKPOINT_DIR> examples/digits.py
#
# The reknit dashboard is at http://localhost:8080, Jaeger at http://localhost:16686, Prometheus at
# http://localhost:9090, and Grafana at http://localhost:3000. Other machines need an SSH tunnel, unless you set
# WEB_ADDRESS. These commands print the token that the dashboard asks for, and the status of the job:
#
#     docker compose exec monitor cat /var/lib/reknit/monitor.token
#     docker compose exec monitor reknit status --job digits
#
# To add a reduction server (see docs/how-to/slow-networks.md), set REKNIT_JOB in .env, copy that file to a clone on
# each server machine, and run this there:
#
#     docker compose up -d --build reduction

name: reknit

x-service: &service
  image: reknit:0.8
  pull_policy: never
  restart: unless-stopped
  depends_on:
    nats: { condition: service_healthy }
  environment: &environment
    REKNIT_ENDPOINT: >-
      {"url": "nats://nats:4222", "user": "reknit", "password": "${REKNIT_NATS_PASSWORD:?see .env.example}",
      "system_user": "system", "system_password": "${REKNIT_NATS_SYSTEM_PASSWORD:?see .env.example}"}
    REKNIT_NATS: nats://reknit:${REKNIT_NATS_PASSWORD:?see .env.example}@nats:4222   # For `docker compose exec`.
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
    # Only one service builds the image, because concurrent builds of one tag can fail with "already exists".
    build: { context: .., dockerfile: infra/Dockerfile }
    command: ["reknit.services.membership"]

  shards:
    <<: *service
    command: ["reknit.services.shards"]

  checkpoint:
    <<: *service
    command: ["reknit.services.checkpoint"]
    # This service deletes old checkpoints, so it needs the same user and the same path as the nodes.
    user: ${CHECKPOINT_USER:?see .env.example}
    volumes:
      - type: bind
        source: ${CHECKPOINT_DIR:?see .env.example}
        target: ${CHECKPOINT_DIR:?see .env.example}
        bind: { create_host_path: false }   # Docker would create it for root, and the nodes could not write to it.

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
    ports: ["${WEB_ADDRESS:-127.0.0.1}:8080:8080"]
    volumes:
      - monitor:/var/lib/reknit   # Keeps the dashboard's token when the container is replaced.
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/readyz', timeout=2)"]
      interval: 10s
      timeout: 5s
      start_period: 30s

  reduction:
    # The profile keeps a plain `docker compose up` from starting this service.
    profiles: [reduction]
    image: reknit:0.8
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
      - "${OTLP_ADDRESS:-127.0.0.1}:4318:4318"    # OTLP over HTTP, from services and workers
      - "${WEB_ADDRESS:-127.0.0.1}:16686:16686"   # Jaeger UI

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    volumes:
      - ./prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["${WEB_ADDRESS:-127.0.0.1}:9090:9090"]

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
    ports: ["${WEB_ADDRESS:-127.0.0.1}:3000:3000"]

volumes:
  monitor:
  nats:
  prometheus:

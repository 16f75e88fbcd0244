# demo.sh applies this file to compose.yaml. It adds three training nodes, keeps the checkpoints in a volume, and
# publishes only the dashboard and Jaeger's interface.

name: reknit-demo

x-node: &node
  image: reknit:0.8
  pull_policy: never
  depends_on:
    monitor: { condition: service_started }
  command: run --ring --job demo --nnodes 2:3 --checkpoint-dir /checkpoints examples/digits.py --epochs 100000
  environment:
    REKNIT_NATS: nats://reknit:${REKNIT_NATS_PASSWORD}@nats:4222
    REKNIT_SECRET: ${REKNIT_SECRET}
    OTEL_EXPORTER_OTLP_ENDPOINT: http://jaeger:4318
    OMP_NUM_THREADS: "1"
  volumes:
    - checkpoints:/checkpoints

services:
  node-1: { <<: *node, hostname: node-1 }
  node-2: { <<: *node, hostname: node-2 }
  node-3: { <<: *node, hostname: node-3 }

  nats:
    ports: !reset []

  checkpoint:
    volumes: !override ["checkpoints:/checkpoints"]

  monitor:
    ports: !override ["127.0.0.1:${DASHBOARD_PORT}:8080"]

  jaeger:
    ports: !override ["127.0.0.1:${JAEGER_PORT}:16686"]

volumes:
  checkpoints:

#!/usr/bin/env bash
# Starts NATS, the four services, Jaeger and three training nodes, kills a node, and starts that node again.
#
# It needs only Docker with Compose. When it exits, it removes its containers, network and volumes, and keeps the images
# for the next run. DASHBOARD_PORT and JAEGER_PORT select the two ports that it publishes on 127.0.0.1.
set -euo pipefail
cd "$(dirname "$0")"

MIN_COMPOSE=2.24.4 # demo.yaml uses !override.
TIMEOUT=300        # Seconds for each wait, which only a failing demo reaches.
CONTAINERS=(nats membership shards checkpoint monitor jaeger node-1 node-2 node-3)
export DASHBOARD_PORT=${DASHBOARD_PORT:-8080} JAEGER_PORT=${JAEGER_PORT:-16686}

fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

announce() { printf '\n>>> %s\n' "$1"; }

# The demo reads neither the .env of a real deployment nor the keyboard.
compose() { docker compose -p reknit-demo --env-file /dev/null -f compose.yaml -f demo.yaml "$@" < /dev/null; }

reknit() { compose exec -T monitor reknit "$@" --job demo; }

check_prerequisites() {
    local version name
    command -v docker > /dev/null ||
        fail "Docker is not installed" "see https://docs.docker.com/get-docker/, or run \`make demo\`, which needs no Docker"
    version=$(docker compose version --short 2> /dev/null) ||
        fail "Docker Compose is not installed" "see https://docs.docker.com/compose/install/"
    printf '%s\n' "$MIN_COMPOSE" "${version#v}" | sort -C -V ||
        fail "the demo needs Docker Compose $MIN_COMPOSE or later, but found $version" "see https://docs.docker.com/compose/install/"
    docker ps > /dev/null || fail "failed to connect to Docker" "start Docker, and check that your user may run \`docker ps\`"
    [ -z "$(docker ps -aq --filter label=com.docker.compose.project=reknit-demo)" ] ||
        fail "the containers of another demo exist" "stop that demo, or run \`docker compose -p reknit-demo down --volumes\`"
    for name in DASHBOARD_PORT JAEGER_PORT; do
        if (: < "/dev/tcp/127.0.0.1/${!name}") 2> /dev/null; then
            fail "port ${!name} is already in use" "stop the program that uses it, or set $name to a free port"
        fi
    done
}

# Usage: wait_for DESCRIPTION PATTERN COMMAND...
# Repeats the command until a line of its output matches the pattern, and leaves that output in $output.
wait_for() {
    local description=$1 pattern=$2 deadline=$((SECONDS + TIMEOUT)) exited
    shift 2
    until output=$("$@" 2>&1) && grep -Eq "$pattern" <<< "$output"; do
        exited=$(compose ps --services --status exited --status restarting | grep -vx "${killed_node:-}" | xargs) || true
        if [ -n "$exited" ] || ((SECONDS > deadline)); then
            # shellcheck disable=SC2086 # Without names, Compose prints the logs of all containers.
            compose logs --tail 20 $exited >&2
            echo "$output" >&2
            [ -z "$exited" ] || fail "$exited exited while the demo was waiting for $description" "see the logs above"
            fail "timed out after $TIMEOUT s while waiting for $description" "see the logs above"
        fi
        sleep 2
    done
}

remove_containers() {
    # A second Ctrl-C or a closed terminal must not interrupt the removal. Compose handles signals even if they are
    # ignored here, so it runs in its own process group.
    trap '' INT TERM HUP PIPE
    announce "Removing the containers, the network and the volumes." || true
    set -m
    compose --progress quiet down --volumes --timeout 1 &
    set +m
    wait $!
}

check_prerequisites
for name in REKNIT_NATS_PASSWORD REKNIT_NATS_SYSTEM_PASSWORD REKNIT_GRAFANA_PASSWORD REKNIT_SECRET; do
    export "$name=p$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')"
done
export CHECKPOINT_DIR=/checkpoints CHECKPOINT_USER=reknit
unset REKNIT_ALERT_WEBHOOK # The demo's alerts must not reach the recipients of a real deployment.

announce "Building the image. This takes a few minutes the first time, because torch is large."
compose build membership

trap remove_containers EXIT
trap 'exit 130' INT
announce "Starting NATS, the four services, Jaeger and three nodes."
compose --progress quiet up -d "${CONTAINERS[@]}"
wait_for "three workers" '^members .* 3 workers:' reknit status
wait_for "the first step" '^steps +[1-9]' reknit status
echo "$output"

announce "Killing node-3. The other two nodes continue to train."
killed_at=$(compose exec -T monitor date -u +%FT%TZ)
killed_node=node-3
compose --progress quiet kill node-3
wait_for "the alert" 'node-lost +node-3' reknit status
echo "$output"
wait_for "the trace" '^[0-9a-f]+$' compose exec -T monitor python -c "$(< demo_trace.py)" "$killed_at"
links="Trace:     http://127.0.0.1:$JAEGER_PORT/trace/$(tail -n 1 <<< "$output")
Dashboard: http://127.0.0.1:$DASHBOARD_PORT/?job=demo#token=$(compose exec -T monitor cat /var/lib/reknit/monitor.token)"
printf '\n%s\n' "$links"

announce "Starting node-3 again. It receives the current state from another node."
compose --progress quiet start node-3
killed_node=
wait_for "the alert to clear" 'cleared .*node-lost' reknit alerts --all
wait_for "the return of node-3" '^node-3-0 .* active' reknit status
echo "$output"

announce "node-3 is training again, and the monitor has cleared the alert."
if [ -t 0 ]; then
    printf '%s\n' "$links" "Open the links, and then press Enter to stop the demo."
    read -r || true
else
    echo "In a terminal, the demo would wait here so that you can open the links."
fi

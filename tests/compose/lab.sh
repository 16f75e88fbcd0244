#!/bin/bash
# Runs a Docker engine for `make test-docker` on a machine that has none, without pulling an image.
#
# The engine runs in a Debian root below LAB_DIR (build/lab by default), in its own network, mount and PID namespaces.
# It has no route out. The base images are stand-ins under the tags that infra/ names.
# The lab needs x86-64, root, debootstrap, micromamba, 10 GB of disk, and `make setup`.
#
#     lab.sh prepare         # Download the packages. Only this step uses the network.
#     lab.sh start           # Start the engine, and make the stand-in images.
#     lab.sh user [COMMAND]  # Run a command or a shell as an ordinary user who may use Docker.
#     lab.sh root [COMMAND]
#     lab.sh stop
set -euo pipefail
REPO=$(realpath "$(dirname "$0")/../..")
LAB_DIR=$(realpath -m "${LAB_DIR:-$REPO/build/lab}")
MACHINE=$LAB_DIR/machine
LAB_PATH=/usr/local/bin:/usr/sbin:/usr/bin

fail() {
    echo "error: $1" >&2
    exit 1
}

prepare() {
    [ "$(id -u)" = 0 ] || fail "the lab needs root; run it as root, or install and start Docker"
    for program in debootstrap micromamba; do
        command -v $program > /dev/null || fail "the lab needs $program; install it, or install and start Docker"
    done
    mkdir -p "$LAB_DIR"
    cd "$LAB_DIR"
    [ -x machine/usr/bin/apt-get ] || debootstrap --variant=minbase trixie machine
    [ -x base/usr/bin/python3.11 ] ||
        debootstrap --variant=minbase --include=python3-venv,python3-distutils,ca-certificates,netbase bookworm base
    if [ ! -d machine/home/alice ]; then
        printf '#!/bin/sh\nexit 101\n' > machine/usr/sbin/policy-rc.d # Keeps packages from starting daemons.
        chmod +x machine/usr/sbin/policy-rc.d
        cp /etc/hosts /etc/resolv.conf machine/etc/
        echo 'Acquire::Check-Valid-Until "false"; DPkg::Options { "--force-unsafe-io"; };' > machine/etc/apt/apt.conf.d/lab
        unshare --mount --pid --fork --mount-proc="$MACHINE/proc" chroot machine sh -ec '
            apt-get update -q
            DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends docker.io docker-cli \
                docker-compose docker-buildx iptables iproute2 procps curl openssl make busybox-static prometheus
            useradd --uid 1000 --create-home --groups docker --shell /bin/bash alice'
    fi
    [ -x conda/bin/jaeger-all-in-one ] || micromamba create -qy -p "$LAB_DIR/conda" -c conda-forge jaeger-all-in-one=1.31.0
    # These are only the dependencies. The Dockerfile builds reknit itself from the source.
    if ! cmp -s "$REPO/constraints.txt" wheels/constraints.txt; then
        "$REPO/.venv/bin/python" -m pip download -q --disable-pip-version-check --dest wheels --python-version 3.11 \
            --only-binary :all: -c "$REPO/constraints.txt" "${REPO}[examples]" hatchling
        cp "$REPO/constraints.txt" wheels
    fi
}

# This function becomes the first process of the namespaces.
boot() {
    mount --bind "$MACHINE" "$MACHINE"
    cd "$MACHINE"
    mount -t proc proc proc
    mount --rbind /dev dev
    mount -t tmpfs tmpfs dev/shm
    mount -t sysfs sysfs sys
    mount --rbind /sys/fs/cgroup sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs run
    mkdir -p .old etc/docker
    pivot_root . .old
    export PATH=$LAB_PATH
    umount -l /.old
    mount --make-rshared /
    hostname control
    printf '127.0.0.1 localhost\n192.0.2.1 control\n' > /etc/hosts
    echo 'nameserver 127.0.0.1' > /etc/resolv.conf
    ip link set lo up
    ip link add lan type bridge
    ip address add 192.0.2.1/24 dev lan
    ip link set lan up
    # Current releases of Docker use this image store, in which concurrent builds of one tag fail.
    echo '{"features": {"containerd-snapshotter": true}}' > /etc/docker/daemon.json
    # No server listens at the DNS address, so that a lookup fails without a timeout.
    exec env -i PATH=$LAB_PATH tini -- dockerd --cgroup-parent=/reknit-lab --dns=192.0.2.1
}

start() {
    ! first_process > /dev/null || fail "the lab is already running; stop it with: LAB_DIR=$LAB_DIR $0 stop"
    setsid unshare --net --mount --pid --uts --ipc --fork --kill-child "$0" boot < /dev/null > "$LAB_DIR/engine.log" 2>&1 &
    echo $! > "$LAB_DIR/engine.pid"
    trap stop EXIT
    until root docker version --format 'Docker {{.Server.Version}}' 2> /dev/null; do
        kill -0 $! 2> /dev/null || fail "the engine failed to start; see $LAB_DIR/engine.log"
        sleep 1
    done
    make_images
    trap - EXIT
}

first_process() { [ -f "$LAB_DIR/engine.pid" ] && pgrep -P "$(cat "$LAB_DIR/engine.pid")" -x tini; }

root() {
    local pid
    pid=$(first_process) || return
    nsenter --target "$pid" --net --mount --pid --uts --ipc env -i PATH=$LAB_PATH HOME=/root "${@:-bash}"
}

user() {
    root setpriv --reuid 1000 --regid 1000 --init-groups env -C /home/alice HOME=/home/alice USER=alice LANG=C.UTF-8 "${@:-bash}"
}

# Builds the Dockerfile on standard input, under the tag that compose.yaml has for the image $1.
stand_in() {
    root docker build -q -t "$(grep -oPm1 "image: \K\S*$1:\S+" "$REPO/infra/compose.yaml")" -f - /stand-ins
}

make_images() {
    # Another import would invalidate the build cache, so the base is replaced only if the wheels have changed.
    local base
    base=lab-base:$(cksum < "$LAB_DIR/wheels/constraints.txt" | cut -d ' ' -f 1)
    if ! root docker image inspect "$base" &> /dev/null; then
        ln -sf /usr/bin/python3.11 "$LAB_DIR/base/usr/local/bin/python"
        tar -c --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/lists/*' -C "$LAB_DIR/base" . -C "$LAB_DIR" wheels |
            root docker import -c "ENV PATH=$LAB_PATH PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels LANG=C.UTF-8" - "$base"
    fi
    root docker tag "$base" python:3.11-slim

    mkdir -p "$MACHINE/stand-ins"
    cp -p "$REPO/.venv/bin/nats-server" "$LAB_DIR/conda/bin/jaeger-all-in-one" \
        "$REPO/tests/support/servers/otlp_relay.py" "$MACHINE"/usr/bin/{busybox,prometheus} "$MACHINE/stand-ins"
    stand_in nats << 'END'
FROM scratch
COPY busybox nats-server /bin/
RUN ["/bin/busybox", "--install", "/bin"]
ENTRYPOINT ["nats-server"]
END
    # The user, the volume and the flags are those of the official image.
    stand_in prom/prometheus << 'END'
FROM python:3.11-slim
COPY prometheus /usr/bin/
RUN install -d -o nobody /prometheus
USER nobody
VOLUME /prometheus
ENTRYPOINT ["prometheus"]
CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
END
    # Jaeger 1.31 predates OTLP, so a relay converts the spans.
    stand_in jaegertracing/jaeger << 'END'
FROM python:3.11-slim
RUN python -m venv /relay && /relay/bin/pip install -q opentelemetry-proto
COPY jaeger-all-in-one otlp_relay.py /usr/bin/
CMD ["sh", "-c", "/relay/bin/python /usr/bin/otlp_relay.py & exec jaeger-all-in-one --log-level=warn"]
END
    # Debian does not package Grafana. This image only lets Compose start.
    stand_in grafana/grafana << 'END'
FROM python:3.11-slim
STOPSIGNAL SIGKILL
CMD ["sleep", "infinity"]
END
}

stop() {
    local pid
    pid=$(first_process) || return 0
    root sh -c 'docker ps -aq | xargs -r docker rm -f' > /dev/null || true
    kill "$pid"
    while kill -0 "$pid" 2> /dev/null; do sleep 0.5; done
    rm "$LAB_DIR/engine.pid"
    find /sys/fs/cgroup -depth -type d -path '*/reknit-lab*' -exec rmdir {} +
}

case ${1:-} in
    prepare | boot | start | user | root | stop) "$@" ;;
    *) sed -n '2,/^set /s/^# \?//p' "$0" && exit 2 ;;
esac

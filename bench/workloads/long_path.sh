#!/bin/bash
# Make the cable at a port of the bridge br0 long, lossy and thin, in both directions, until this process is ended:
#     long_path.sh PORT FOLDER MILLISECONDS_ONE_WAY LOSS_PERCENT MBIT_A_SECOND
# FOLDER/ready is there once it is. Needs no netem, but: apt-get install vde-switch vde-wirefilter iproute2
set -e
port=$1 folder=$2
mkdir -p "$folder"
ip link add name "x$port" type bridge
for end in a b; do
	ip tuntap add dev "$end$port" mode tap
	ip link set dev "$end$port" up
	tc qdisc add dev "$end$port" root tbf rate "$5mbit" burst 64k latency 50ms
done
ip link set dev "$port" master "x$port"
ip link set dev "a$port" master "x$port"
ip link set dev "b$port" master br0
ip link set dev "x$port" up
mkfifo "$folder/input"  # both read commands from their input, and end with it
exec <>"$folder/input"
sysctl -qw net.unix.max_dgram_qlen=4096 || true  # of this namespace: ten packets between the two are too few
setpriv --pdeathsig KILL vde_switch --hub --tap "a$port" --sock "$folder/switch" <&0 &
until [ -S "$folder/switch/ctl" ]; do kill -0 $!; sleep 0.05; done
touch "$folder/ready"
exec wirefilter -v "$folder/switch:tap://b$port" -d "$3" -l "$4"

#!/bin/bash
# Adds latency, packet loss and a bandwidth limit in both directions to a port of the bridge br0 while it runs:
#     long_path.sh PORT DIRECTORY MILLISECONDS_ONE_WAY LOSS_PERCENT MBIT_PER_SECOND
# Creates DIRECTORY/ready when done. Does not need netem, but requires: apt-get install vde-switch vde-wirefilter iproute2
set -e
port=$1 directory=$2
mkdir -p "$directory"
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
mkfifo "$directory/input"  # Both tools read commands from stdin and exit at EOF, so keep it open.
exec <>"$directory/input"
sysctl -qw net.unix.max_dgram_qlen=4096 || true  # Per namespace. The default of ten packets is too small.
setpriv --pdeathsig KILL vde_switch --hub --tap "a$port" --sock "$directory/switch" <&0 &
until [ -S "$directory/switch/ctl" ]; do kill -0 $!; sleep 0.05; done
touch "$directory/ready"
exec wirefilter -v "$directory/switch:tap://b$port" -d "$3" -l "$4"

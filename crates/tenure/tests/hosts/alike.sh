#!/usr/bin/env bash
# Runs in its own network and mount namespaces. Creates three hosts on one bridge, each with its own name and address,
# and starts a node on each with the same environment variables. $NODE is the path of the tenure binary. The test checks
# each line of output.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait; rm -rf "$PWD"' EXIT
ip link add bridge type bridge
ip address add 10.9.1.254/24 dev bridge
ip link set bridge up
ip link set lo up
# The name "servers" resolves to all three hosts.
{ echo 127.0.0.1 localhost; for n in 1 2 3; do echo "10.9.1.$n servers host$n"; done; } > hosts
mount --bind hosts /etc/hosts

export TENURE_SECRET=0123456789abcdef0123456789abcdef TENURE_API=0.0.0.0:7070 TENURE_PEER=0.0.0.0:7071 \
    TENURE_JOIN=servers:7071 TENURE_BOOTSTRAP_EXPECT=3 TENURE_EPHEMERAL=true TENURE_DATA=data

start() {
    mkdir "$1"
    (cd "$1" && exec unshare --net --uts --kill-child sh -c "
        hostname host$1; echo \$\$ > pid; until ip link show eth0 > /dev/null 2>&1; do sleep 0.05; done
        ip link set lo up; ip address add 10.9.1.$1/24 dev eth0; ip link set eth0 up; exec \"\$NODE\" up 2> log") &
    until [ -s "$1/pid" ]; do sleep 0.05; done
    ip link add "to$1" type veth peer name eth0 netns "$(cat "$1/pid")"
    ip link set "to$1" master bridge up
}
on() { nsenter --target "$(cat "$1/pid")" --net --uts "${@:2}"; }

start 1
start 2
until on 1 "$NODE" health > /dev/null 2>&1 && grep -q '2 of 3 servers are here' 1/log; do sleep 0.1; done
sleep 2
echo "two: $(on 1 "$NODE" cluster status 2>&1 | grep -o 'not in a cluster yet')"
start 3
for n in 1 2 3; do
    until on $n "$NODE" cluster status > status 2> /dev/null && [ "$(grep -o 'host[123]' <(grep ^voters status) | wc -l)" = 3 ]; do sleep 0.1; done
    echo "cluster of host$n: $(grep '^cluster ID' status | xargs)"
done

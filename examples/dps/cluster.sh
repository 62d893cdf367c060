# Shared setup for the scripts `up` and `quorum`. Starts three nodes and an HTTP receiver on the loopback interface, and
# kills them when the script exits.
set -euo pipefail
unset TENURE_SECRET TENURE_SECRET_FILE
here=$(cd "$(dirname "$0")" && pwd)
tenure=${TENURE:-$here/../../target/release/tenure}
command -v "$tenure" >/dev/null || { echo "cannot find $tenure; run 'cargo build --release', or set TENURE to the binary's path" >&2; exit 1; }
# Ten addresses, in this order: the nodes' three API addresses, their three peer addresses, their three Data Plane
# Signaling addresses, and the receiver's address.
read -ra at <<<"${ADDRESSES:-$(echo 127.0.0.1:70{70,80,90,71,81,91,74,84,94,99})}"
A=http://${at[6]} B=http://${at[7]}
dir=$(mktemp -d)
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$dir"' EXIT

start() {
    local n=$1 join=()
    cat >"$dir/$n.toml" <<END
[dps]
listen = "${at[n + 6]}"
reach = ["127.0.0.0/8"]

[dps.profile.sensors-push.send]
source.exec = { name = "sensors", hello = "{position|0} {topic}\n" }
codec.ndjson = { position = "/seq" }

[exec.sensors]
command = ['$here/feed']
END
    ((n == 0)) || join=(--join "${at[3]}")
    "$tenure" up --name "n$n" --data "$dir/$n" --api "${at[n]}" --peer "${at[n + 3]}" --config "$dir/$n.toml" "${join[@]}" 2>>"$dir/log" &
    pids[n]=$!
    disown
}

await() {
    for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return || sleep 0.2; done
    echo "timed out waiting for this command to succeed: $*" >&2
    tail "$dir/log" >&2
    exit 1
}

has_three_voters() {
    curl -sf "http://${at[0]}/v1/cluster" | python3 -c 'import json, sys; it = json.load(sys.stdin); assert it["quorum"] and len(it["raft"]["voters"]) == 3'
}

"$here/receiver" "${at[9]}" > >(tee "$dir/received") &
pids[3]=$!
disown
for n in 0 1 2; do
    start $n
    await curl -sf "http://${at[n]}/readyz"
done
await has_three_voters

#!/usr/bin/env bash
# Runs in its own network and mount namespaces, where only one directory is writable and the user has no home directory.
# $NODE is the path of the tenure binary. The test checks each line of output.
set -euo pipefail
ip link set lo up
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT
mount --bind "$dir" "$dir"
# File systems that are mounted below / must be made read-only separately.
for place in / /tmp /var/tmp /dev/shm /run; do
    ! mountpoint --quiet "$place" || mount -o remount,bind,ro "$place"
done
for place in / /tmp /var/tmp; do
    ! touch "$place/tenure-was-here" 2> /dev/null || echo "$place can be written to"
done
cd "$dir"
cat > tenure.toml <<'EOF'
[exec.tick]
command = ["sh", "-c", "while echo tick; do sleep 0.1; done"]
EOF
cat > tick.yaml <<EOF
id: tick
source: { exec: { name: tick } }
codec: { lines: {} }
sink: { sqlite: { path: $dir/ticks.db, table: ticks, columns: { line: "" } } }
EOF
alone=(env --ignore-environment PATH="$PATH" "$NODE")
"${alone[@]}" up --data "$dir/data" --flows tick.yaml 2> log &
until "${alone[@]}" flow ls 2> /dev/null | grep -q running; do sleep 0.1; done
echo "it runs: $("${alone[@]}" flow ls | grep -o ^tick)"
echo "its data are for itself: $(stat --format %A data)"
kill %1
wait %1
echo "ended: $?"

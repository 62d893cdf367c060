#!/usr/bin/env bash
# Records the stores and the interfaces of the `tenure` in PATH, which must be release 0.3.0 or later. README.md explains
# them. Needs curl, jq, python3, pg_dump, and an empty PostgreSQL database in PG_URL.
set -euo pipefail
scripts=$(cd "$(dirname "$0")" && pwd) version=$(tenure --version | cut -d' ' -f2)
files=$scripts/$version
[ -f "$files/tenure.toml" ] || { echo "the tenure in PATH is $version; create $files/tenure.toml first" >&2; exit 1; }
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$work"' EXIT
export TENURE_SERVER=http://127.20.0.1:9070
signaling=http://127.20.0.1:9074/dataflows director=http://127.20.0.1:9072

is_at_least() { # VERSION
    printf '%s\n' "$1" "$version" | sort -CV
}

wait_for() { # TEXT COMMAND...
    for _ in $(seq 200); do [[ $("${@:2}" 2>/dev/null) == *"$1"* ]] && return || sleep 0.1; done
    echo "timed out waiting for '$1' from: ${*:2}" >&2
    "${@:2}" >&2
    exit 1
}

message() { # TRANSFER
    cat <<END
{"messageId": "first of $1", "dataFlowId": "$1", "profile": "feed-push", "participantId": "us", "counterPartyId": "them",
 "dataspaceContext": "dataspace-protocol-http:2025-1", "agreementId": "ag-1", "datasetId": "a1", "metadata": {"topic": "$1"},
 "dataAddress": {"endpointType": "feed-push", "endpoint": "http://127.20.0.1:9099/$1",
   "endpointProperties": [{"name": "authorization", "value": "key-of-$1"}, {"name": "authType", "value": "bearer"}]}}
END
}

legacy_message() {
    jq -n '"https://w3id.org/edc/v0.0.1/ns/" as $edc |
        def address: {"dspace:endpointType": "HttpData",
            "dspace:endpointProperties": [to_entries[] | {"dspace:name": ($edc + .key), "dspace:value": .value}]};
        {"@context": {"@vocab": $edc, dspace: "https://w3id.org/dspace/2025/1/"}, "@type": "DataFlowStartMessage",
         processId: "legacy", agreementId: "ag-1", datasetId: "a1", participantId: "them",
         transferTypeDestination: "Legacy", flowType: "PUSH", callbackAddress: "http://127.20.0.1:9099/control",
         sourceDataAddress: ({topic: "legacy"} | address),
         destinationDataAddress:
             ({baseUrl: "http://127.20.0.1:9099/legacy", authKey: "Authorization", authCode: "key-of-legacy"} | address)}'
}

# Prints a line with the flags and environment variables of a command, and of each of its subcommands.
commands() { # WORD...
    local help
    help=$(tenure "$@" --help)
    echo "tenure${*:+ $*}:" $(grep -oP '^  \K-\w|^(  -\w, | {6})\K--[\w-]+|(?<=, )--[\w-]+(?= <|$)|\[env: \K\w+' <<<"$help")
    # The commands are listed under one or more headings, which precede the options.
    for name in $(sed -n '/^Usage:/,/^\(Arguments\|Options\):/p' <<<"$help" | grep -oP '^  \K(?!help)[a-z][a-z-]+'); do
        commands "$@" "$name"
    done
}

# Writes enough to make the embedded store take a snapshot and purge its log.
compact_log() {
    for n in $(seq 90); do
        jq -n --argjson n "$n" '{id: "padding", placement: {require: {zone: "none"}}, codec: {lines: {}}, sink: {stdout: {}},
            source: {exec: {name: "feed", hello: ("x" * (200000 + $n))}}}' >padding.json
        tenure apply -f padding.json >/dev/null
    done
    tenure flow rm padding
    wait_for snapshot- ls n1
}

# Creates a second version of the catalog, a pause, a hold, and a transfer that the gateway serves.
create_additions_of_0_4_0() {
    sed 's/labels: { /&tier: gold, /' "$scripts/documents.yaml" >changed.yaml
    # These fields also mark the records as unreadable for release 0.4.0.
    if is_at_least 0.5.0; then
        sed -i 's/^every: 1s/&\nguard: strict/; s/name: feed, hello: \[/hello_timeout: 30s, &/' changed.yaml
    fi
    tenure apply -f changed.yaml --note "gold for all"
    wait_for rollout_finished tenure catalog history customers --output json
    tenure catalog pause customers --note "end of quarter"
    tenure flow suspend -l customer=umbrella --hold --note unpaid
    tenure flow restart sealed --note "new route"
    message proxied | jq '.profile = "HttpData-PULL" | del(.dataAddress) |
        .metadata = {baseUrl: "http://127.20.0.1:9099/asset", proxyPath: "true", authKey: "Authorization", authCode: "key-of-asset"}' |
        curl -fsS $signaling/start -d @- >proxied.json
    wait_for '"state": "running"' tenure flow show dps.proxied --output json
    echo dps.proxied >>ids
}

# Runs one node in the current directory, creates every kind of stored record, saves its responses, and shuts it down.
record_node() { # ARGUMENT...
    cp "$files/tenure.toml" .
    echo the-cluster-secret-of-these-fixtures >secret
    printf 'id,api_key\nacme,key-of-acme\nglobex,key-of-globex\n' >customers.csv
    tenure up --name n1 --data n1 --api 127.20.0.1:9070 --peer 127.20.0.1:9071 "$@" 2>log &
    local node=$!
    wait_for n1 tenure node ls
    tenure apply -f "$scripts/documents.yaml"
    if is_at_least 0.4.0 && [ $# = 0 ]; then compact_log; fi
    for transfer in started suspended terminated; do
        message $transfer >$transfer.json
        curl -fsS $signaling/start -d @$transfer.json
    done
    legacy_message | curl -fsS http://127.20.0.1:9074/v1/dataflows -d @-
    message receiving | curl -fsS $signaling/prepare -d @- >prepared.json
    curl -fsS $signaling/receiving/started -d '{"messageId": "second"}'
    wait_for running tenure flow show dps.receiving
    python3 - <<'END'
import json, urllib.request
address = json.load(open("prepared.json"))["dataAddress"]
token = next(it["value"] for it in address["endpointProperties"] if it["name"].endswith("authorization"))
body = "".join(f'{{"seq":{n}}}\n' for n in range(1, 41)).encode()
urllib.request.urlopen(urllib.request.Request(address["endpoint"], body, {"Authorization": f"Bearer {token}"}))
END
    for flow in $(tenure flow ls --output ndjson | jq -r .id); do
        wait_for '"settled": 40' tenure flow show "$flow" --output json
        echo "$flow" >>ids
    done
    message pulled | jq '.profile = "feed-pull" | del(.dataAddress)' | curl -fsS $signaling/start -d @- >pulled.json
    wait_for '"state": "running"' tenure flow show dps.pulled --output json
    echo dps.pulled >>ids
    curl -fsS -X PUT http://127.20.0.1:9074/controlplanes -d '{"controlplaneId": "edc", "endpoint": "http://127.20.0.1:9099/edc"}'
    if is_at_least 0.4.0; then create_additions_of_0_4_0; fi
    tenure flow suspend c.globex
    curl -fsS $signaling/suspended/suspend -d '{"messageId": "second"}'
    curl -fsS $signaling/terminated/terminate -d '{"messageId": "second"}'
    for flow in $(cat ids); do tenure flow show "$flow" --output ndjson; done >flows.ndjson
    tenure catalog show customers --output json >catalog.json
    if is_at_least 0.4.0; then
        tenure catalog history customers --output json >history.json
        tenure flow holds --output json >holds.json
    fi
    curl -fsS $TENURE_SERVER/metrics >node.metrics
    # The checkpoints reach the store after a delay.
    wait_for true sh -c 'tenure cluster export | tee export.json | jq "[.flows[].checkpoint.position | select(. == \"40\")] | length == 5"'
    kill $node
    wait $node
}

pack() { # ARCHIVE FILE...
    if is_at_least 0.4.0; then set -- "$@" history.json holds.json proxied.json; fi
    tar --owner=0 --group=0 --sort=name -czf "$files/$1" secret feeds.db flows.ndjson catalog.json started.json prepared.json \
        pulled.json "${@:2}"
}

"$scripts/../../../../examples/dps/receiver" 127.20.0.1:9099 >/dev/null &

mkdir "$work/embedded" && cd "$work/embedded"
record_node
tenure director up --listen 127.20.0.1:9072 --data director 2>log &
wait_for services curl -fsS $director/metrics
curl -fsS -X PUT $director/v1/ads/files-eu -d '{"url": "http://files.example", "serves": ["/data/eu"]}'
curl -fsS -X PUT $director/v1/downtimes/files-eu -d '{"for": "2h", "reason": "replacing disks"}'
wait_for downtime curl -sS $director/data/eu
curl -fsS $director/metrics >director.metrics
pack data.tar.gz n1 director export.json
cp node.metrics director.metrics "$files"

mkdir "$work/journal" && cd "$work/journal"
cat >postgres.yaml <<'END'
id: postgres
source: { exec: { name: feed, hello: "{position|0} postgres\n" } }
codec: { ndjson: { position: { at: /seq, order: increasing } } }
sink: { postgres: { url: { env: PG_URL }, table: trades, columns: { seq: { at: /seq, type: bigint } } } }
END
record_node --store "$PG_URL" --flows postgres.yaml
pg_dump --no-owner --inserts "$PG_URL" | grep -Ev '^(--|\\|$)' >database.sql
pack journal.tar.gz database.sql
cp node.metrics "$files/journal.metrics"

commands >"$files/commands.txt"
if is_at_least 0.5.0; then tenure explain --reasons --output json | jq -r '.[].code' >"$files/reasons.txt"; fi
tenure schema api >"$files/openapi.json"
tenure schema flow >"$files/flow.schema.json"
tenure schema catalog >"$files/catalog.schema.json"

#!/usr/bin/env python3
"""Records what the `tenure` in PATH stores in each sink and for each broker. README.md explains the archives.

Usage: record_connectors.py [sqlite|postgres|mariadb|mysql|s3|mqtt|nats|kafka|packed|spool|
                             resuming_spool|mqtt_spool|incident|rollout]...

Needs release 0.3.0 or later, the system packages of `cargo xtask test`, mariadb-dump, an empty PostgreSQL
database in PG_URL, and the variables that `cargo xtask mysql`, `cargo xtask minio` and `cargo xtask kafka` print.
"""

import getpass
import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

# The port of the database or broker. The tests replace it with the port of their own server.
PORT = 19300
ADDRESS = f"127.0.0.1:{PORT}"
TIMEOUT = 60
CONFIG = """[exec.feed]
command = ["sh", "-c", 'read -r n; exec tail -n +$((n+1)) -f feed.ndjson']
"""
COLUMNS = {
    "seq": {"at": "/seq", "type": "bigint"},
    "day": {"at": "/data/on", "type": "date", "date_order": "mdy"},
    "price": {"at": "/data/px", "type": "numeric(6,2)"},
}
processes = []


def is_at_least(*release):
    return tuple(map(int, run("tenure --version").split()[1].split("."))) >= release


def run(command, stdin=""):
    return subprocess.run(command, shell=True, input=stdin, text=True, stdout=subprocess.PIPE, check=True).stdout


def wait_for(command):
    deadline = time.monotonic() + TIMEOUT
    while (result := subprocess.run(command, shell=True, capture_output=True)).returncode:
        assert time.monotonic() < deadline, f"timed out: {result}\n{Path('log').read_text()}"
        time.sleep(0.1)


def start(command, is_ready):
    processes.append(subprocess.Popen(f"exec timeout 600 {command} >>log 2>&1", shell=True))
    wait_for(is_ready)


def stop_latest():
    process = processes.pop()
    process.terminate()
    process.wait()


def line(seq):
    """The codec rejects record 3, the table rejects record 5, and record 7 is not JSON."""
    data = {"on": "13/01/2026" if seq == 3 else "01/01/2026", "px": "" if seq == 5 else 1.5}
    return "garbage\n" if seq == 7 else json.dumps({"seq": seq, "data": data}) + "\n"


def run_flow(document, settings=""):
    apply({"id": "f", **document}, settings)


def apply(document, settings=""):
    Path("flow.json").write_text(json.dumps(document))
    Path("tenure.toml").write_text(CONFIG + settings)
    start(f"tenure up --name n1 --data n1 --api 127.0.0.1:{PORT + 2} --peer 127.0.0.1:{PORT + 3}", "tenure cluster wait")
    run("tenure apply -f flow.json")


def record(document, publish, while_suspended=lambda: None, can_seek=False):
    """Runs flow `f` over records 1 to 40, with two interruptions, and leaves it suspended."""

    def store(first, last):
        wait_for("tenure flow ls --state running --output ndjson | grep -q running")
        publish(first, "".join(map(line, range(first, last + 1))))
        wait_for(f"tenure verify -f flow.json | grep -q ' {last - 3} rows'")
        wait_for("tenure flow history f --output json | jq -e 'all(.gaps[]; .ended_at)'")

    run_flow(document)
    store(1, 20)
    run("tenure flow suspend f")
    while_suspended()
    run("tenure flow resume f")
    store(21, 30)
    token = run("tenure flow show f --output json | jq .token").strip()
    run("tenure flow seek f 30 --yes" if can_seek else "tenure flow restart f")
    wait_for(f"tenure flow show f --output json | jq -e '.token != {token}'")
    store(31, 40)
    if is_at_least(0, 5):
        run("tenure flow acknowledge f")
    run("tenure flow history f --output json >gaps.json && tenure flow rejected f --output json >rejected.json")
    run("tenure flow suspend f && tenure flow show f --output ndjson >flows.ndjson")
    if is_at_least(0, 5) and "s3" not in document["sink"]:
        run("tenure usage --by flow --output json >usage.json")
    stop_latest()


def sink_document(kind, **settings):
    Path("feed.ndjson").touch()
    return {
        "source": {"exec": {"name": "feed", "hello": "{position|0}\n"}},
        "codec": {"ndjson": {"position": {"at": "/seq", "order": "increasing"}}},
        "sink": {kind: {**settings, "columns": COLUMNS}},
    }


def record_sink(kind, **settings):
    record(sink_document(kind, **settings), lambda _, lines: run("cat >>feed.ndjson", lines), can_seek=True)


def append_valid_records(first, last, publish="cat >>feed.ndjson"):
    lines = (json.dumps({"seq": seq, "data": {"on": "01/01/2026", "px": 1.5}}) + "\n" for seq in range(first, last + 1))
    run(publish, "".join(lines))


def create_sqlite_table():
    # SQLite accepts an empty string as a number, so a constraint has to reject it.
    run("sqlite3 feeds.db", "CREATE TABLE trades (seq bigint, day date, price numeric CHECK (price <> ''), topic text)")
    return {"path": "feeds.db", "table": "trades"}


def record_broker(source, publish, **options):
    sink = {**create_sqlite_table(), "columns": {**COLUMNS, "topic": {"meta": "topic"}}}
    record({"source": source, "codec": {"ndjson": {}}, "sink": {"sqlite": sink}}, publish, **options)


def sqlite():
    record_sink("sqlite", **create_sqlite_table())
    return "feeds.db"


def record_spool(document, publish="cat >>feed.ndjson", block="BEGIN IMMEDIATE"):
    """Leaves records 21 to 40 in the spool, because the statement `block` keeps the sink from storing them."""
    sink = document["sink"]["sqlite"]
    sink["columns"] = {**sink["columns"], "seq": COLUMNS["seq"], "day": {"meta": "received_at"}}
    run_flow(document)
    wait_for("tenure flow ls --state running --output ndjson | grep -q running")
    append_valid_records(1, 20, publish)
    wait_for("sqlite3 feeds.db 'SELECT count(*) FROM trades' | grep -qx 20")
    with closing(sqlite3.connect("feeds.db", timeout=TIMEOUT)) as lock:
        lock.execute(block)
        append_valid_records(21, 40, publish)
        wait_for("tenure flow show f --output json | jq -e '.backlog.records == 20'")
        stop_latest()
    return "feeds.db"


def spool():
    document = sink_document("sqlite", **create_sqlite_table())
    document["source"]["exec"]["hello"] = "0\n"
    # Without a position, nothing would hide a doubled record.
    document["codec"]["ndjson"] = {}
    document["sink"]["sqlite"]["columns"] = {}
    return record_spool(document)


def resuming_spool():
    document = sink_document("sqlite", **create_sqlite_table())
    document["sink"]["sqlite"]["columns"] = {}
    # Such a feed uses its backlog only after a write has failed, and SQLite waits for a lock.
    files = record_spool(document, block="CREATE TRIGGER fail BEFORE INSERT ON trades BEGIN DELETE FROM absent; END")
    run("sqlite3 feeds.db 'DROP TRIGGER fail'")
    return files


def incident():
    """Leaves a rejected record that contains a secret, and an incident about it whose receiver is down."""
    document = sink_document("sqlite", **create_sqlite_table())
    document["params"] = {"key": {"value": "key-of-the-feed"}}
    document["source"]["exec"]["hello"] = "{position|0}\n{key}\n"
    document["sink"]["sqlite"]["columns"] = {**COLUMNS, "topic": "/key"}
    run_flow(document, f'[notify.ops]\nurl = "http://{ADDRESS}/incidents"\nafter = "1s"\n')
    append_valid_records(1, 2)
    run("cat >>feed.ndjson", json.dumps({**json.loads(line(3)), "key": "key-of-the-feed"}) + "\n")
    append_valid_records(4, 40)
    wait_for("sqlite3 feeds.db 'SELECT count(*) FROM trades' | grep -qx 39")
    wait_for("grep -q 'cannot send a notification' log")
    run("tenure flow rejected f --output json >rejected.json")
    stop_latest()
    return "feeds.db"


def rollout():
    """Leaves a catalog whose rollout has stopped, because no node can run the flows of its first wave."""
    Path("rows.csv").write_text("id\n" + "".join(f"{n}\n" for n in range(1, 13)))
    flow = {"id": "c.${id}", **sink_document("sqlite", path="feeds.db", table="t${id}")}
    append_valid_records(1, 40)
    catalog = {"catalog": "c", "from": {"file": {"path": "rows.csv"}}, "every": "1s", "guard": "strict", "flow": flow}
    apply(catalog)
    wait_for("tenure flow ls --state running --output ndjson | grep -c running | grep -qx 12")
    flow["placement"] = {"require": {"zone": "none"}}
    run("tenure apply -f -", json.dumps(catalog))
    wait_for("tenure catalog show c --output json | tee catalog.json | jq -e .failed_wave")
    stop_latest()
    return "feeds.db rows.csv"


def dump_postgres():
    """Also empties the database for the next recording."""
    run(r"""pg_dump --no-owner --inserts "$PG_URL" | grep -Ev '^(--|\\|$)' >database.sql""")
    run('psql -q "$PG_URL"', "SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return "database.sql"


def postgres():
    record_sink("postgres", url={"env": "PG_URL"}, table="trades")
    return dump_postgres()


def packed():
    """Kills the node while the flow's position is only in the packed entries."""
    run_flow(sink_document("postgres", url={"env": "PG_URL"}, table="trades", commits="packed"))
    for last in 20, 40:
        append_valid_records(last - 19, last)
        wait_for(f"psql -Atc 'SELECT max(position) FROM tenure_flow_progress' $PG_URL | grep -qx {last}")
    # The node is the child of `timeout`, which leads their process group.
    node = processes.pop()
    os.killpg(node.pid, signal.SIGKILL)
    node.wait()
    fence = run("psql -Atc 'SELECT max(position) FROM tenure_flow_fence' $PG_URL")
    assert fence == "20\n", "the entry was folded; try again"
    return dump_postgres()


def record_mysql(install, server, client, dump):
    """Each argument is a command line, with `{}` in the place of the common options."""
    options = f"--no-defaults --datadir=$PWD/data --tmpdir=$PWD --user={getpass.getuser()}"
    login = "--no-defaults --user=root --socket=$PWD/socket"
    run(install.format(options))
    listen = f"{options} --bind-address=127.0.0.1 --port={PORT} --socket=$PWD/socket"
    start(server.format(listen), client.format(f"{login} -e 'SELECT 1'"))
    run(client.format(login), "CREATE DATABASE d0; CREATE USER tenure IDENTIFIED BY 'secret'; GRANT ALL ON d0.* TO tenure")
    os.environ["MYSQL_URL"] = f"mysql://tenure:secret@{ADDRESS}/d0"
    record_sink("mysql", url={"env": "MYSQL_URL"}, table="trades")
    # Older clients do not know the command with which MariaDB starts a dump.
    run(dump.format(login) + " --skip-comments --hex-blob d0 | grep -v 'sandbox mode' >database.sql")
    return "database.sql"


def mariadb():
    install = "mariadb-install-db {} --auth-root-authentication-method=normal --skip-test-db"
    return record_mysql(install, "mariadbd {}", "mariadb {}", "mariadb-dump {}")


def mysql():
    commands = "mysqld {} --initialize-insecure", "mysqld {} --mysqlx=OFF", "mysql {}", "mysqldump {} --set-gtid-purged=OFF"
    return record_mysql(*(f'"$TENURE_MYSQL_BIN"/{command}' for command in commands))


def s3():
    os.environ.update(MINIO_ROOT_USER="test-access-key", MINIO_ROOT_PASSWORD="test-secret-key")
    curl = (
        "curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "
        f"--user $MINIO_ROOT_USER:$MINIO_ROOT_PASSWORD http://{ADDRESS}/lake0"
    )
    server = f'env HOME=$PWD MINIO_UPDATE=off MINIO_BROWSER=off "$TENURE_MINIO_BIN"/minio server data --address {ADDRESS}'
    start(server, f"{curl} -X PUT")
    keys = {"access_key": {"env": "MINIO_ROOT_USER"}, "secret_key": {"env": "MINIO_ROOT_PASSWORD"}}
    record_sink("s3", url="s3://lake0/trades", endpoint=f"http://{ADDRESS}", every="1s", **keys)
    for key in re.findall("<Key>(.*?)</Key>", run(f"{curl}?list-type=2")):
        run(f"{curl}/{key} --create-dirs -o bucket/{key} && echo {key} >>keys")
    return "bucket keys"


def start_mosquitto():
    Path("mosquitto.conf").write_text(f"allow_anonymous true\nlistener {PORT} 127.0.0.1\n")
    start("mosquitto -c mosquitto.conf", "grep -q 'mosquitto.* running' log")


def mqtt_spool():
    """Like `spool`, for MQTT with QoS 0, whose entries include each message's topic."""
    start_mosquitto()
    publish = f"mosquitto_pub -h 127.0.0.1 -p {PORT} -t feed -l"
    sink = {**create_sqlite_table(), "columns": {"topic": {"meta": "topic"}}}
    source = {"mqtt": {"url": f"mqtt://{ADDRESS}", "topics": ["feed"], "qos": 0}}
    return record_spool({"source": source, "codec": {"ndjson": {}}, "sink": {"sqlite": sink}}, publish)


def mqtt():
    start_mosquitto()
    publish = f"mosquitto_pub -h 127.0.0.1 -p {PORT} -q 1 -t feed -l"
    record_broker({"mqtt": {"url": f"mqtt://{ADDRESS}", "topics": ["feed"]}}, lambda _, lines: run(publish, lines))
    return "feeds.db"


def nats():
    def request(subject, body):
        with socket.create_connection(("127.0.0.1", PORT), TIMEOUT) as connection:
            connection.sendall(f"CONNECT {{}}\r\nSUB reply 1\r\nPUB {subject} reply {len(body)}\r\n{body}\r\n".encode())
            response = next(it for it in connection.makefile() if it.startswith("{"))
            assert "error" not in json.loads(response), response

    def publish(_, lines):
        for message in lines.splitlines():
            request("feed", message)

    def lose_a_message():
        request("feed", "{}")
        request("$JS.API.STREAM.PURGE.FEED", "")

    start(f"nats-server -a 127.0.0.1 -p {PORT} -js -sd $PWD", "grep -q 'Server is ready' log")
    request("$JS.API.STREAM.CREATE.FEED", '{"name": "FEED", "subjects": ["feed"]}')
    record_broker({"nats": {"url": f"nats://{ADDRESS}", "stream": "FEED"}}, publish, while_suspended=lose_a_message)
    return "feeds.db jetstream"


def kafka():
    def publish(first, lines):
        run(f"kcat -b {ADDRESS} -P -t feed -p {1 if first == 21 else 0}", lines)

    Path("server.properties").write_text(
        "node.id=1\nprocess.roles=broker,controller\nlog.dirs=data\nnum.partitions=2\n"
        f"listeners=PLAINTEXT://{ADDRESS},CONTROLLER://127.0.0.1:{PORT + 1}\n"
        f"controller.listener.names=CONTROLLER\ncontroller.quorum.voters=1@127.0.0.1:{PORT + 1}\n"
    )
    java = 'java -Xmx512m -XX:TieredStopAtLevel=1 -cp "$TENURE_KAFKA"'
    run(f"{java} kafka.tools.StorageTool format -t dGVudXJlLXRlc3RiZWQtMQ -c server.properties")
    # The request for the topic's metadata creates the topic.
    start(f"{java} kafka.Kafka server.properties", f"kcat -b {ADDRESS} -L -t feed | grep -q 'partition 1, leader 1'")
    record_broker({"kafka": {"brokers": [ADDRESS], "topic": "feed"}}, publish)
    run("cp data/feed-0/partition.metadata .")
    return "feeds.db partition.metadata"


def main():
    version = run("tenure --version").split()[1]
    fixtures = Path(__file__).resolve().parent / version
    assert fixtures.is_dir(), f"the tenure in PATH is {version}; create {fixtures} first"
    os.environ["TENURE_SERVER"] = f"http://127.0.0.1:{PORT + 2}"
    os.environ["PATH"] += ":/usr/sbin"
    since_0_4_0 = (packed, spool) if is_at_least(0, 4) else ()
    since_0_5_0 = (resuming_spool, mqtt_spool, incident, rollout) if is_at_least(0, 5) else ()
    recorders = sqlite, postgres, mariadb, mysql, s3, mqtt, nats, kafka, *since_0_4_0, *since_0_5_0
    recorders = {it.__name__: it for it in recorders}
    for name in sys.argv[1:] or recorders:
        with tempfile.TemporaryDirectory() as work:
            os.chdir(work)
            try:
                files = recorders[name]()
            finally:
                while processes:
                    stop_latest()
            if Path("feeds.db").exists():
                run("sqlite3 feeds.db 'PRAGMA wal_checkpoint(TRUNCATE)'")
            descriptions = "flows.ndjson", "gaps.json", "rejected.json", "usage.json", "catalog.json"
            common = " ".join(["n1 tenure.toml flow.json", *filter(os.path.exists, descriptions)])
            run(f"tar --owner=0 --group=0 --sort=name -czf '{fixtures}/{name}.tar.gz' {common} {files}")


if __name__ == "__main__":
    main()

"""Runs `tenure init` and then `tenure try` on the exchange sessions that cryptofeed 2.4.1 has recorded.

Usage: python recordings.py TENURE DIRECTORY

`init` gets the first session of each exchange at its recorded pace, and `try` gets all of it at once. A document is
useful if at most 1 % of its records are rejected, and at least two columns besides `raw` have a value in most rows. It
drops new records if it counts more repeats than the session has identical messages.
"""

import ast
import asyncio
import json
import re
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed

MIN_USEFUL = 35
RECEIVED = re.compile(r"(\d+\.\d+): (.*)")


@dataclass
class Outcome:
    is_useful: bool
    drops_records: bool
    remark: str


def received(path: Path) -> list[tuple[float, str | bytes]]:
    matches = (RECEIVED.fullmatch(line) for line in path.read_text().split("\n"))
    return [(float(it[1]), ast.literal_eval(it[2]) if it[2][:2] in ("b'", 'b"') else it[2]) for it in matches if it]


async def run(*line: str) -> tuple[str, str]:
    process = await asyncio.create_subprocess_exec(*line, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE)
    output, errors = await process.communicate()
    return output.decode(), " ".join(errors.decode().split())


async def check(tenure: str, path: Path) -> Outcome:
    messages, is_paced = received(path), True

    async def replay(socket: ServerConnection) -> None:
        clock = asyncio.get_running_loop()
        offset = clock.time() - messages[0][0]
        try:
            for time, message in messages:
                await asyncio.sleep(time + offset - clock.time() if is_paced else 0)
                await socket.send(message)
        except ConnectionClosed:
            pass

    async with serve(replay, "127.0.0.1", 0, compression=None, close_timeout=60) as server:
        document, errors = await run(tenure, "init", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        if not document:
            return Outcome(False, False, errors[:200])
        is_paced = False
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            print(document, file=file, flush=True)
            output, errors = await run(tenure, "try", file.name, "--records=10000", "--timeout=60s", "--output=json")
    if not output:
        return Outcome(False, False, errors[:200])
    report = json.loads(output)
    counts, rows = report["counts"], report["rows"]
    columns = [name for name in report["columns"] if name != "raw"]
    values = dict(zip(report["columns"], zip(*rows)))
    filled = [name for name in columns if 2 * sum(it is not None for it in values.get(name, ())) > len(rows)]
    identical = len(messages) - len({message for _, message in messages})
    remark = ", ".join(f"{counts[name]} {name}" for name in ("rows", "rejected", "filtered", "repeated"))
    is_useful = len(filled) >= 2 and 100 * counts["rejected"] <= counts["rows"]
    return Outcome(is_useful, counts["repeated"] > identical, f"{len(messages)} messages: {remark}; {' '.join(filled)}")


async def main(tenure: str, directory: str) -> bool:
    sessions = {path.name.split(".")[0]: path for path in sorted(Path(directory).glob("*.ws.*"), reverse=True)}
    limit = asyncio.Semaphore(4)

    async def check_and_print(name: str) -> Outcome:
        async with limit:
            outcome = await check(tenure, sessions[name])
        verdict = "DROPS" if outcome.drops_records else "useful" if outcome.is_useful else "USELESS"
        print(f"{name:22} {verdict:8} {outcome.remark}", flush=True)
        return outcome

    outcomes = await asyncio.gather(*map(check_and_print, sorted(sessions)))
    useful, dropping = sum(it.is_useful for it in outcomes), sum(it.drops_records for it in outcomes)
    print(f"{useful} of {len(outcomes)} documents are useful, and {dropping} drop new records")
    return useful >= MIN_USEFUL and dropping == 0


sys.exit(0 if asyncio.run(main(*sys.argv[1:])) else 1)

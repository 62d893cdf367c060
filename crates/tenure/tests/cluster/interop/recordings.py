"""Runs `tenure init` and then `tenure try` on the exchange sessions that cryptofeed 2.4.1 has recorded.

Usage: python recordings.py TENURE DIRECTORY

`init` gets the first session of each exchange at its recorded pace. `try` gets the entire session at once, and then only
its second half, which has no confirmations and no opening snapshots. A document is useful if, in both runs, at most 1 %
of its records are rejected, and at least two columns besides `raw` have a value in most rows. It drops new records if
it counts more repeats than the session has identical messages. A session may have several kinds of data, of which the
document's `where` selects one, so the documents that filter out over a tenth of the second half are counted too.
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


Message = tuple[float, str | bytes]


@dataclass
class Outcome:
    remark: str
    is_useful: bool = False
    drops_records: bool = False
    filters_much: bool = False


def received(path: Path) -> list[Message]:
    matches = (RECEIVED.fullmatch(line) for line in path.read_text().split("\n"))
    return [(float(it[1]), ast.literal_eval(it[2]) if it[2][:2] in ("b'", 'b"') else it[2]) for it in matches if it]


async def run(*line: str) -> tuple[str, str]:
    process = await asyncio.create_subprocess_exec(*line, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE)
    output, errors = await process.communicate()
    return output.decode(), " ".join(errors.decode().split())


def judge(messages: list[Message], output: str, errors: str) -> Outcome:
    if not output:
        return Outcome(errors[:200])
    report = json.loads(output)
    counts, rows = report["counts"], report["rows"]
    columns = [name for name in report["columns"] if name != "raw"]
    values = dict(zip(report["columns"], zip(*rows)))
    filled = [name for name in columns if 2 * sum(it is not None for it in values.get(name, ())) > len(rows)]
    identical = len(messages) - len({message for _, message in messages})
    remark = ", ".join(f"{counts[name]} {name}" for name in ("rows", "rejected", "filtered", "repeated"))
    return Outcome(
        f"{len(messages)} messages: {remark}; {' '.join(filled)}",
        is_useful=len(filled) >= 2 and 100 * counts["rejected"] <= counts["rows"],
        drops_records=counts["repeated"] > identical,
        filters_much=10 * counts["filtered"] > len(messages),
    )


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
            return Outcome(errors[:200])
        is_paced, outcomes = False, []
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            print(document, file=file, flush=True)
            for messages in (messages, messages[len(messages) // 2 :]):
                result = await run(tenure, "try", file.name, "--records=10000", "--timeout=60s", "--output=json")
                outcomes.append(judge(messages, *result))
    entire, later = outcomes
    return Outcome(
        later.remark if entire.is_useful and not later.is_useful else entire.remark,
        is_useful=entire.is_useful and later.is_useful,
        drops_records=entire.drops_records or later.drops_records,
        filters_much=later.filters_much,
    )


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
    print(f"{sum(it.filters_much for it in outcomes)} documents filter out over a tenth of the later messages")
    return useful >= MIN_USEFUL and dropping == 0


sys.exit(0 if asyncio.run(main(*sys.argv[1:])) else 1)

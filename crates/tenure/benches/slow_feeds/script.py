"""What a user could write instead of running Tenure. It keeps no position, has no fence and never reconnects.

Usage: script.py DATABASE_URL HOST PORT FIRST_FEED END_FEED. The script exits when the feed server closes.
"""

import asyncio
import gc
import resource
import sys
from datetime import datetime

import asyncpg
import orjson
import uvloop

rows: list[tuple[str, int, datetime, float, int, str]] = []
is_open = True


class Feed(asyncio.Protocol):
    __slots__ = ("rest",)

    def __init__(self) -> None:
        self.rest = b""

    def data_received(self, data: bytes) -> None:
        *lines, self.rest = (self.rest + data).split(b"\n")
        for line in lines:
            it = orjson.loads(line)
            rows.append((it["feed"], it["seq"], datetime.fromisoformat(it["at"]), it["price"], it["size"], it["note"]))

    def connection_lost(self, error: Exception | None) -> None:
        global is_open
        is_open = False


async def main(url: str, host: str, port: str, first: str, end: str) -> None:
    global rows
    database, loop = await asyncpg.connect(url), asyncio.get_running_loop()
    for feed in range(int(first), int(end)):
        transport, _ = await loop.create_connection(Feed, host, int(port))
        transport.write(b"SUBSCRIBE f%06d FROM 0\n" % feed)
    gc.disable()
    while is_open:
        await asyncio.sleep(0.1)
        batch, rows = rows, []
        if batch:
            await database.copy_records_to_table("trades", records=batch)


resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
uvloop.run(main(*sys.argv[1:]))

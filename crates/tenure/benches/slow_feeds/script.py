"""What a user could write instead of running Tenure. It keeps no position, has no fence and never reconnects.

Usage: script.py DATABASE_URL HOST PORT FIRST_FEED END_FEED [CERTIFICATE]. With a certificate, the feeds are WebSockets
over TLS. The script exits when the feed server closes.
"""

import asyncio
import gc
import resource
import sys
from datetime import datetime
lazy import ssl

import asyncpg
import orjson
import uvloop
lazy import aiohttp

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


async def read_websocket(url: str, tls: ssl.SSLContext, feed: int, session: aiohttp.ClientSession) -> None:
    global is_open
    async with session.ws_connect(url, ssl=tls) as socket:
        await socket.send_str(f"SUBSCRIBE f{feed:06} FROM 0\n")
        async for message in socket:
            if isinstance(message.data, str):
                it = orjson.loads(message.data)
                at = datetime.fromisoformat(it["at"])
                rows.append((it["feed"], it["seq"], at, it["price"], it["size"], it["note"]))
    is_open = False


async def main(url: str, host: str, port: str, first: str, end: str, certificate: str = "") -> None:
    global rows
    database, loop = await asyncpg.connect(url), asyncio.get_running_loop()
    feeds, readers = range(int(first), int(end)), []
    if certificate:
        tls = ssl.create_default_context(cafile=certificate)
        session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        readers = [loop.create_task(read_websocket(f"wss://{host}:{port}/", tls, feed, session)) for feed in feeds]
    else:
        for feed in feeds:
            transport, _ = await loop.create_connection(Feed, host, int(port))
            transport.write(b"SUBSCRIBE f%06d FROM 0\n" % feed)
    gc.disable()
    while is_open:
        await asyncio.sleep(0.1)
        batch, rows = rows, []
        if batch:
            await database.copy_records_to_table("trades", records=batch)
    if readers:
        await asyncio.wait(readers)
        await session.close()


resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
uvloop.run(main(*sys.argv[1:]))

"""Two feeds from the library websockets. Usage: python servers.py PORT

Each one serves the records from 1 to the number in the file `limit`.
"""

import asyncio
import json
import sys
from pathlib import Path

from websockets.asyncio.server import ServerConnection, serve

acknowledged: set[int] = set()
has_hung = False


async def wait_for(seq: int) -> None:
    await asyncio.sleep(0.02)
    while seq > int(Path("limit").read_text() or 0):
        await asyncio.sleep(0.02)


async def acknowledging(socket: ServerConnection) -> None:
    """Sends every record that no client has acknowledged."""

    async def send() -> None:
        for seq in range(1, 1_000_000):
            if seq not in acknowledged:
                await wait_for(seq)
                await socket.send(json.dumps({"envelope": seq, "seq": seq}))

    sending = asyncio.create_task(send())
    try:
        async for reply in socket:
            acknowledged.add(json.loads(reply)["ack"])
    finally:
        sending.cancel()


async def hanging(socket: ServerConnection) -> None:
    """Stops reading and writing once, without closing the connection."""
    global has_hung
    for seq in range(int(await socket.recv()) + 1, 1_000_000):
        if seq == 60 and not has_hung:
            has_hung = True
            socket.transport.pause_reading()
            await asyncio.Future()
        await wait_for(seq)
        await socket.send(json.dumps({"seq": seq}))


async def route(socket: ServerConnection) -> None:
    assert socket.request is not None
    await {"/acknowledging": acknowledging, "/hanging": hanging}[socket.request.path](socket)


async def main() -> None:
    async with serve(route, "127.0.0.1", int(sys.argv[1]), ping_interval=None) as server:
        print("listening", flush=True)
        await server.serve_forever()


asyncio.run(main())

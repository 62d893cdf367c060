#!/usr/bin/env python3
"""A sample upstream for adapter.py. Each meter produces one reading per second, and the key of meter N is key-N."""

import asyncio
import itertools
import sys
import time

from adapter import ACCEPTED, ERROR, HEADER, MEASUREMENT, READING, SUBSCRIPTION, host_and_port

STARTED = time.time()


def frame(kind, payload=b""):
    return HEADER.pack(kind, len(payload)) + payload


async def serve(reader, writer):
    try:
        _, length = HEADER.unpack(await reader.readexactly(HEADER.size))
        request = await reader.readexactly(length)
        meter, after = SUBSCRIPTION.unpack_from(request)
        if request[SUBSCRIPTION.size :] != b"key-%d" % meter:
            writer.write(frame(ERROR, b"wrong key for meter %d" % meter))
            return
        writer.write(frame(ACCEPTED))
        for seq in itertools.count(after + 1):
            await asyncio.sleep(STARTED + seq - time.time())
            writer.write(frame(READING, MEASUREMENT.pack(seq, int((STARTED + seq) * 1000), meter * 100 + seq % 60)))
            await writer.drain()
    except (OSError, EOFError):
        pass  # The adapter has disconnected.
    finally:
        writer.close()


async def main(address="127.0.0.1:7412"):
    server = await asyncio.start_server(serve, *host_and_port(address))
    print("listening on", address, flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

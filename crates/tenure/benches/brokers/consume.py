"""Prints the first COUNT messages of a JetStream stream with nats-py. Arguments: URL SUBJECT COUNT."""

import asyncio
import sys

import nats


async def main(url, subject, remaining):
    done = asyncio.Event()
    write = sys.stdout.buffer.write

    async def on_message(message):
        nonlocal remaining
        write(message.data + b"\n")
        remaining -= 1
        if remaining == 0:
            done.set()

    client = await nats.connect(url)
    # Like the nats source, an ordered consumer sends no acknowledgements.
    await client.jetstream().subscribe(subject, cb=on_message, ordered_consumer=True)
    await done.wait()
    await client.close()


asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))

#!/usr/bin/env python3
"""Translates a binary protocol into lines of JSON, for all flows of one Tenure node. Requires Python 3.15.

A flow connects and sends one line, such as {"meter": "17", "key": "k", "after": 41}. The adapter subscribes to that
meter at the gateway, responds with {"type": "ready"}, and then writes one line for each reading. After a failure it
writes {"type": "error", "message": "..."} and closes the connection.

The adapter keeps no state and never retries. Tenure stores the position, and reconnects after any failure.
"""

import argparse
import asyncio
import json
import resource
import struct

# The gateway's protocol is made up for this example. A frame has a kind, the length of its payload, and the payload.
HEADER = struct.Struct(">BH")
SUBSCRIBE, ACCEPTED, READING, HEARTBEAT, ERROR = range(1, 6)
SUBSCRIPTION = struct.Struct(">IQ")  # meter, last sequence number that the client has; the key follows
MEASUREMENT = struct.Struct(">QQi")  # sequence number, milliseconds since 1970, watts

# Tenure waits 10 seconds for "ready". A shorter timeout here lets the flow's reason name the cause.
LOGIN_TIMEOUT = 8
# The gateway sends a frame at least every 30 seconds.
IDLE_TIMEOUT = 90
# When thousands of flows connect at once, they log in in turn. Otherwise they could all be slow, and all time out.
LOGIN_SLOTS = asyncio.Semaphore(100)


class GatewayError(Exception):
    """The gateway reported an error, or broke its protocol."""


async def read_frame(gateway):
    kind, length = HEADER.unpack(await gateway.readexactly(HEADER.size))
    payload = await gateway.readexactly(length)
    if kind == ERROR:
        raise GatewayError(payload.decode(errors="replace"))
    return kind, payload


async def read_feed(address, hello, send):
    """Subscribes to one meter and sends its readings. Replace this function to read your own protocol."""
    request = SUBSCRIPTION.pack(int(hello["meter"]), int(hello["after"])) + hello["key"].encode()
    requests = None
    try:
        async with asyncio.timeout(LOGIN_TIMEOUT), LOGIN_SLOTS:
            gateway, requests = await asyncio.open_connection(*address)
            requests.write(HEADER.pack(SUBSCRIBE, len(request)) + request)
            kind, _ = await read_frame(gateway)
        if kind != ACCEPTED:
            raise GatewayError(f"unexpected frame of kind {kind} in response to the subscription")
        await send({"type": "ready"})
        while True:
            async with asyncio.timeout(IDLE_TIMEOUT):
                kind, payload = await read_frame(gateway)
            if kind == READING:
                seq, time, watts = MEASUREMENT.unpack(payload)
                await send({"type": "reading", "seq": seq, "time": time, "watts": watts})
            elif kind != HEARTBEAT:
                raise GatewayError(f"unexpected frame of kind {kind}")
    except asyncio.IncompleteReadError:
        raise GatewayError("the gateway closed the connection") from None
    except TimeoutError:
        raise GatewayError("timed out waiting for the gateway") from None
    finally:
        if requests:
            requests.close()


async def serve_flow(address, reader, writer):
    """Serves one flow until either the flow or the upstream disconnects."""

    async def send(record):
        writer.write(json.dumps(record).encode() + b"\n")
        # Backpressure: while the flow does not read, this call waits, so the upstream is not read either.
        await writer.drain()

    async def relay(line):
        try:
            await read_feed(address, json.loads(line), send)
        except Exception as error:
            # Tenure quotes this line in the flow's reason. Never put a secret in it.
            message = f"{type(error).__name__}: {error}"
            writer.write(json.dumps({"type": "error", "message": message}).encode() + b"\n")
        finally:
            writer.close()

    try:
        relaying = asyncio.create_task(relay(await asyncio.wait_for(reader.readline(), LOGIN_TIMEOUT)))
        try:
            # A flow sends nothing after its first line, so this read returns when the connection is closed.
            await reader.read(1)
        finally:
            relaying.cancel()
    except (OSError, ValueError):
        pass  # The flow has disconnected, or did not send a line of a reasonable length in time.
    finally:
        writer.close()


def host_and_port(text):
    host, port = text.rsplit(":", 1)
    return host, int(port)


async def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--listen", type=host_and_port, default="127.0.0.1:7411", metavar="HOST:PORT")
    parser.add_argument("--gateway", type=host_and_port, default="127.0.0.1:7412", metavar="HOST:PORT")
    options = parser.parse_args()
    # Each flow needs two sockets, and the usual soft limit is 1,024 open files.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    # A node can start hundreds of flows at once, which would overflow the default backlog of 100.
    server = await asyncio.start_server(lambda *flow: serve_flow(options.gateway, *flow), *options.listen, backlog=4096)
    print("listening on %s:%d" % options.listen, flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())

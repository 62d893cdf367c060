"""A sample feed of made-up trades. Usage: python3 feed.py HOST:PORT

A client sends the line `SUBSCRIBE SYMBOL FROM POSITION`. It then receives five JSON lines a second, starting with the
trade whose `seq` follows POSITION. A trade depends only on its symbol and `seq`, so the feed keeps no state.
"""

import itertools
import json
import random
import re
import socketserver
import sys
import time

INTERVAL_SECONDS = 0.2


class Subscription(socketserver.StreamRequestHandler):
    def handle(self):
        request = re.fullmatch(rb"SUBSCRIBE (\S+) FROM (\d+)\s*", self.rfile.readline(1024))
        if not request:
            self.wfile.write(b"expected: SUBSCRIBE SYMBOL FROM POSITION\n")
            return
        symbol, position = request[1].decode(errors="replace"), int(request[2])
        for seq in itertools.count(position + 1):
            price = round(random.Random(f"{symbol} {seq}").uniform(90, 110), 2)
            line = json.dumps({"symbol": symbol, "seq": seq, "price": price}) + "\n"
            try:
                self.wfile.write(line.encode())
            except ConnectionError:
                return
            time.sleep(INTERVAL_SECONDS)


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    host, port = sys.argv[1].rsplit(":", 1)
    Server((host, int(port)), Subscription).serve_forever()

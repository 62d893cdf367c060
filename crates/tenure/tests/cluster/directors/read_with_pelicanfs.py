"""Reads files through a director with pelicanfs, and prints each file's content on a line of its own.

Arguments: the director's HOST:PORT, and the paths of the files. `direct:PATH` reads from an origin, and `upload:PATH`
uploads the file `upload` in the working directory. `token:PATH` reads with a token.
"""

import http.client
import ssl
import sys

from pelicanfs.core import PelicanFileSystem


def allow_only_loopback(event, arguments):
    if event == "socket.connect":
        host = arguments[1][0]
    elif event == "socket.getaddrinfo":
        host = arguments[0]
    else:
        return
    if host != "127.0.0.1":
        raise RuntimeError(f"the test must not contact {host}")


sys.addaudithook(allow_only_loopback)
director, *paths = sys.argv[1:]

# Python 3.13 and later check certificates strictly. Do the same with earlier versions.
strict = ssl.create_default_context()
strict.verify_flags |= ssl.VERIFY_X509_STRICT
http.client.HTTPSConnection(director, context=strict).connect()

for argument in paths:
    mode, _, path = argument.rpartition(":")
    login = {"headers": {"Authorization": "Bearer made-up"}} if mode == "token" else {}
    # A file system remembers a working service. Use a new one for each file, so that each read asks the director.
    files = PelicanFileSystem(f"pelican://{director}", skip_instance_cache=True, direct_reads=mode == "direct", **login)
    try:
        if mode == "upload":
            files.put_file("upload", path)
        else:
            print(files.cat(path).decode())
    except Exception as error:
        print(f"cannot read {path}: {error!r}")

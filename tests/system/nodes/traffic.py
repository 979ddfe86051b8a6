"""Sends HTTPS requests until stdin is closed, and prints the status, pod and first line of each response.

  traffic.py HOST CA_FILE PATH METHOD[,METHOD...] PAUSE_SECONDS ADDRESS...

It uses one connection for each address and never repeats a request, so that every failure is seen.
"""

import gzip
import http.client
import itertools
import select
import socket
import ssl
import sys
import time

SECONDS_MAX = 900


def main(host, ca_file, path, methods, pause, *addresses):
    context, connections = ssl.create_default_context(cafile=ca_file), {}
    deadline = time.monotonic() + SECONDS_MAX
    for method, address in itertools.cycle(itertools.product(methods.split(","), addresses)):
        if select.select([sys.stdin], [], [], float(pause))[0] or time.monotonic() > deadline:
            return
        try:
            connection = connections.pop(address, None)
            if connection is None:
                connection = http.client.HTTPConnection(host)
                connection.sock = context.wrap_socket(socket.create_connection((address, 443), 90), server_hostname=host)
            connection.request(method, path, b"order" if method == "POST" else None, {"Accept-Encoding": "gzip"})
            response = connection.getresponse()
            body = response.read()
            if response.getheader("Content-Encoding") == "gzip":
                body = gzip.decompress(body)
            print(response.status, response.getheader("X-Pod"), body.decode().partition("\n")[0], sep="\t", flush=True)
            if not response.will_close:
                connections[address] = connection
        except (OSError, http.client.HTTPException) as error:
            print("error", address, repr(error), sep="\t", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Puts a new key every 20 ms until its standard input closes, and prints each key whose put was acknowledged.

  writer.py ADDRESS HOST CERTIFICATE_DIRECTORY USER PASSWORD
"""

import http.client
import itertools
import json
import select
import socket
import ssl
import sys

TIMEOUT = 2
address, host, directory, user, password = sys.argv[1:]
context = ssl.create_default_context(cafile=f"{directory}/ca.crt")
context.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")


def call(connection, method, path, body, headers):
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    text = response.read()
    if response.status >= 300:
        raise OSError(f"{response.status} {text}")
    return text


connection = token = None
for number in itertools.count():
    if select.select([sys.stdin], [], [], 0.02 if connection else 0.2)[0]:
        break
    try:
        if not connection:
            connection = http.client.HTTPConnection(host, 2379)
            connection.auto_open = False
            connection.sock = context.wrap_socket(socket.create_connection((address, 2379), TIMEOUT), server_hostname=host)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            login = json.dumps({"name": user, "password": password})
            token = json.loads(call(connection, "POST", "/v3/auth/authenticate", login, {}))["token"]
        call(connection, "PUT", f"/kv/w/{number}", "x", {"Authorization": token})
        print(f"w/{number}", flush=True)
    except (OSError, http.client.HTTPException) as error:
        print(f"w/{number}: {error!r}", file=sys.stderr, flush=True)
        connection = None

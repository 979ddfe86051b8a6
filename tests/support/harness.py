"""What the Python tests and benchmarks share: waiting, ports, processes and a member's flags.

Scripts add this directory to `sys.path`. They run under several interpreters, so this module uses
only the standard library.
"""

import contextlib
import random
import socket
import subprocess
import time

_claims = []


def wait(condition, what, *, seconds, pause, tolerate=(), failure=AssertionError, late_try=False):
    """Polls `condition`, and returns its first true result. Raises `failure` after `seconds`.

    `what` completes "waiting ...". `pause` is the seconds between tries, or a function from the
    seconds waited to them. The exceptions in `tolerate` count as "not yet". With `late_try`, a
    pause that crosses the deadline is followed by one more try.
    """
    started, last, error = time.monotonic(), None, None
    while (waited := time.monotonic() - started) < seconds or late_try:
        try:
            if last := condition():
                return last
        except tolerate as raised:
            last = error = raised
        if late_try and time.monotonic() - started >= seconds:
            break
        time.sleep(pause(waited) if callable(pause) else pause)
    earlier = "" if error is None or error is last else f"; last error: {error}"
    raise failure(f"timed out after {seconds} s waiting {what}: {last}{earlier}")


def port():
    """Claims a loopback port until this process exits, in the way of src/port.rs."""
    while True:
        number, claim = random.randrange(24000, 32000), socket.socket(type=socket.SOCK_DGRAM)
        with contextlib.suppress(OSError):
            claim.bind(("127.0.0.1", number))
            socket.create_server(("127.0.0.1", number)).close()
            _claims.append(claim)
            return number


def start(command, log, mode="w", **options):
    """Starts a command whose output goes to the file `log`. `options` are those of `Popen`."""
    with open(log, mode) as output:
        return subprocess.Popen([*map(str, command)], stdout=output, stderr=output, **options)


def start_detached(command, log, mode="w"):
    """Like `start`, but without input and in a session of its own, which Ctrl-C does not reach."""
    return start(command, log, mode, stdin=subprocess.DEVNULL, start_new_session=True)


@contextlib.contextmanager
def running(command, log, **options):
    """Like `start`, but kills the process at the end of the block."""
    child = start(command, log, **options)
    try:
        yield child
    finally:
        child.kill()
        child.wait()


def member_flags(name, data_dir, client_url, peer_urls):
    """Returns the flags, for etcd or Tripod, of one member of the cluster {name: peer URL}."""
    return [
        f"--name={name}",
        f"--data-dir={data_dir}",
        f"--listen-client-urls={client_url}",
        f"--advertise-client-urls={client_url}",
        f"--listen-peer-urls={peer_urls[name]}",
        f"--initial-advertise-peer-urls={peer_urls[name]}",
        "--initial-cluster=" + ",".join(f"{member}={url}" for member, url in peer_urls.items()),
    ]

#!/usr/bin/env python3
"""Stands in for systemctl on a lab machine, whose directory is $MACHINE_DIR. Implements what install.sh and restore.sh need.

As with `KillMode=process`, stopping a unit signals only its main process.
"""

import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import time

verb, unit, directory = sys.argv[1], sys.argv[-1], pathlib.Path(os.environ["MACHINE_DIR"])
pid_file = pathlib.Path(f"/run/{unit}.pid")
# Where the log of the current process starts.
offset_file = pathlib.Path(f"/run/{unit}.offset")


def is_active():
    try:
        return ") Z " not in pathlib.Path(f"/proc/{pid_file.read_text()}/stat").read_text()
    except OSError:
        return False


def stop():
    if is_active():
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
    while is_active():
        time.sleep(0.05)


def start():
    settings = dict(re.findall(r"^(\w+)=(.*)$", pathlib.Path(f"/etc/systemd/system/{unit}.service").read_text(), re.MULTILINE))
    command = settings["ExecStart"].split()
    command[0] = shutil.which(command[0], path="/usr/local/bin:/usr/bin")
    if unit == "tripod-node":
        command += ["--data-dir", directory / "node", "--containerd", directory / "c.sock", "--registries", directory / "certs.d", "--eviction-hard="]
    notify, name = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), f"notify-{os.getpid()}"
    notify.bind(f"\0{name}")
    notify.settimeout(0.2)
    is_awaited = settings.get("Type") == "notify" and "--no-block" not in sys.argv
    log = open(directory / f"{unit}.log", "ab")
    offset_file.write_text(str(log.tell()))
    process = subprocess.Popen(command, cwd=settings["WorkingDirectory"], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                               env={**os.environ, **({"NOTIFY_SOCKET": f"@{name}"} if is_awaited else {})})
    pid_file.write_text(str(process.pid))
    while is_awaited:
        try:
            if notify.recv(99) == b"READY=1":
                return subprocess.run(settings["ExecStartPost"].split(), check=True)
        except TimeoutError:
            if process.poll() is not None:
                sys.exit(f"{unit} exited with {process.returncode}")


if verb == "is-active":
    sys.exit(not is_active())
elif verb == "restart":
    stop()
    start()
elif verb == "show":
    log = (directory / f"{unit}.log").read_bytes()[int(offset_file.read_text()):]
    print(("" if "-P" in sys.argv else "StatusText=") + ("serving" if is_active() and b"ready to serve client requests" in log else "waiting"))
elif verb == "stop":
    stop()
elif verb not in ("cat", "daemon-reload", "enable"):
    sys.exit(f"systemctl {verb} is not simulated")

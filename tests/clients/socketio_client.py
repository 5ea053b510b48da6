"""Drives three processes of `examples/socketio` with python-socketio, and kills one.

    python socketio_client.py PATH_OF_SERVER_BINARY
"""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import socketio

WATCHDOG_SECS = 40


def until(what, condition):
    deadline = time.monotonic() + WATCHDOG_SECS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)


class Server:
    def __init__(self, cleanup, name, settings):
        env = {"NODE": name, "MESH": "127.0.0.1:0", "HTTP": "127.0.0.1:0", "MIN_NODES": "3", **settings}
        self.process = cleanup.enter_context(subprocess.Popen([sys.argv[1]], env=env, stdout=subprocess.PIPE, text=True))
        cleanup.callback(self.process.kill)
        self.mesh = self.read_address("mesh")

    def read_address(self, kind):
        line = self.process.stdout.readline()
        assert line.startswith(f"{kind} "), f"expected the {kind} address, got {line!r}"
        return line.split()[1]


class Client:
    def __init__(self, http, transports):
        self.said = []
        self.disconnects = []
        self.unexpected = []
        self.connects = 0
        self.sio = socketio.Client(handle_sigint=False)
        self.sio.on("connect", self.on_connect)
        self.sio.on("disconnect", self.disconnects.append)
        self.sio.on("said", self.said.append)
        self.sio.on("tick", lambda node, number: None)
        self.sio.on("question", lambda data: f"{data} {self.id}")
        self.sio.on("answer", lambda sid, answer: self.said.append(answer))
        for namespace in ("/", "*"):
            self.sio.on("*", lambda *event: self.unexpected.append(event), namespace=namespace)
        threading.Thread(target=self.stay_connected, args=(f"http://{http}", transports), daemon=True).start()
        until("a connection", lambda: self.connects == 1 and self.sio.connected)

    def stay_connected(self, url, transports):
        """Runs the loop of the adapter's README."""
        while True:
            self.sio.connect(url, transports=transports, wait_timeout=WATCHDOG_SECS, retry=True)
            self.sio.wait()

    def on_connect(self):
        self.connects += 1

    @property
    def id(self):
        return self.sio.get_sid()

    def call(self, event, **command):
        reply = self.sio.call(event, command, timeout=WATCHDOG_SECS)
        assert "error" not in reply, reply
        return reply["ok"]


def check_operations(clients):
    """Checks that an emit and a question reach all clients, and that the cluster lists no other socket."""
    caller = clients[0]
    ids = sorted(client.id for client in clients)
    until("the list of sockets", lambda: sorted(caller.call("sockets")) == ids)
    caller.call("say", data="ü")
    until("the emit", lambda: all(client.said == ["ü"] for client in clients))
    for client in clients:
        client.said.clear()
    caller.call("ask", data="from")
    until("the answers", lambda: sorted(caller.said) == [f"from {sid}" for sid in ids])
    caller.said.clear()


def run(cleanup):
    secret = Path(cleanup.enter_context(tempfile.TemporaryDirectory())) / "secret"
    secret.write_text(secrets.token_hex(32))
    settings = {"SECRET_FILE": str(secret)}
    first = Server(cleanup, "a", settings)
    servers = [first, *(Server(cleanup, name, {**settings, "SEEDS": first.mesh}) for name in "bc")]
    addresses = [server.read_address("http") for server in servers]

    # `None` is the default, which starts with long polling and upgrades.
    choices = (None, ["websocket"], ["polling"])
    clients = [Client(http, transports) for http in addresses[:2] for transports in choices]
    check_operations(clients)

    servers[2].process.kill()
    until("the notices", lambda: all(client.disconnects for client in clients))
    until("the new connections", lambda: all(client.connects == 2 and client.sio.connected for client in clients))
    check_operations(clients)
    for client in clients:
        assert client.disconnects == ["server disconnect"], client.disconnects
        assert client.unexpected == [], client.unexpected
    return f"{len(clients)} told of the gap and connected again, 0 stray events, 0 stale sockets"


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("python-socketio: FAILED: the watchdog has expired"))
    signal.alarm(4 * WATCHDOG_SECS)
    # The clients' requests go straight to loopback.
    os.environ["no_proxy"] = "127.0.0.1"
    failures = []
    threading.excepthook = failures.append
    with contextlib.ExitStack() as cleanup:
        counts = run(cleanup)
        assert failures == [], failures
    print(f"python-socketio: passed: {counts}")


if __name__ == "__main__":
    main()

"""Drives `examples/phoenix` with Supabase's Python client: python realtime_client.py PATH_OF_SERVER_BINARY

That client speaks serializer 1.0.0. It shares a room with a plain websocket that speaks 2.0.0. A frame that the client
cannot read is only logged, so any error in its log fails the run.
"""

import asyncio
import json
import logging
import re
import signal
import subprocess
import sys
import time
from importlib.metadata import version

import httpx
from realtime import AsyncRealtimeClient, RealtimeSubscribeStates
from websockets import connect

WATCHDOG_SECONDS = 40


async def until(what, condition):
    deadline = time.monotonic() + WATCHDOG_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        await asyncio.sleep(0.01)


class Server:
    def __init__(self, name, seed=None):
        env = {"NODE": name, "HTTP": "127.0.0.1:0", "MESH": "127.0.0.1:0", "MIN_NODES": "3", "LEAVE_DELAY_MS": "0"}
        if seed:
            env["SEEDS"] = seed.mesh
        self.process = subprocess.Popen([sys.argv[1]], env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        addresses = re.match(r"HTTP=(\S+) MESH=(\S+)", self.process.stdout.readline())
        assert addresses, f"{name} has not printed its addresses"
        self.http, self.mesh = addresses.groups()

    def has_started(self):
        return httpx.get(f"http://{self.http}/started", trust_env=False).status_code == 200

    def kill(self):
        self.process.kill()
        self.process.wait()


class ErrorLog(logging.Handler):
    def __init__(self):
        super().__init__(logging.ERROR)
        self.messages = []

    def emit(self, record):
        self.messages.append(record.getMessage())


class Member:
    """A user of the Python client, who tracks once."""

    def __init__(self, server, key):
        self.client = AsyncRealtimeClient(f"ws://{server.http}/realtime/v1", "unchecked", timeout=WATCHDOG_SECONDS)
        self.channel = self.client.channel("room", {"config": {"presence": {"key": key}}})
        self.key = key
        self.log = []
        self.statuses = []
        self.left = []
        self.synced_after = 0

    async def join(self):
        self.channel.on_broadcast("say", lambda message: self.log.append(message["payload"]))
        self.channel.on_presence_leave(lambda key, _current, _left: self.left.append(key))
        self.channel.on_presence_sync(self.handle_sync)
        await self.channel.subscribe(lambda status, _error: self.statuses.append(status))
        await until("the subscription", lambda: self.statuses)
        assert self.statuses == [RealtimeSubscribeStates.SUBSCRIBED], self.statuses
        await self.channel.track({"name": self.key})

    def handle_sync(self):
        self.synced_after = len(self.statuses)

    def has_rejoined(self):
        had_error = RealtimeSubscribeStates.CHANNEL_ERROR in self.statuses
        return had_error and self.channel.is_joined and self.synced_after == len(self.statuses)

    def online(self):
        return sorted(meta["name"] for metas in self.channel.presence_state().values() for meta in metas)

    async def expect(self, payloads):
        await until(f"{len(payloads)} broadcasts", lambda: len(self.log) >= len(payloads))
        assert self.log == payloads, self.log
        self.log.clear()


async def next_payload(socket, event):
    """Returns the payload of a 2.0.0 socket's next frame with this event."""
    while True:
        frame = json.loads(await asyncio.wait_for(socket.recv(), WATCHDOG_SECONDS))
        if frame[3] == event:
            return frame[4]


def broadcast_frame(payload, is_json):
    """Returns a binary frame of kind 3, as the current supabase-js sends it."""
    return bytes([3, 0, 0, len("realtime:room"), len("say"), 0, is_json]) + b"realtime:roomsay" + payload


async def check_serializers(server, members):
    ada, bob = members
    async with connect(f"ws://{server.http}/realtime/v1/websocket?vsn=2.0.0") as socket:
        await socket.send(json.dumps(["1", "1", "realtime:room", "phx_join", {}]))
        assert sorted(await next_payload(socket, "presence_state")) == ["ada", "bob"]

        # The long payload arrives in websocket fragments.
        for payload in [{"text": 'é\n"', "digits": 2**70}, {"text": "€" * 20_000}]:
            await ada.channel.send_broadcast("say", payload)
            assert (await next_payload(socket, "broadcast"))["payload"] == payload
            await bob.expect([payload])

        await socket.send(broadcast_frame(b'{"by":"2.0.0"}', True))
        await socket.send(broadcast_frame(bytes([0, 91, 255]), False))
        for member in members:
            await member.expect([{"by": "2.0.0"}, {"base64": "AFv/"}])


async def check_replay(server):
    client = AsyncRealtimeClient(f"ws://{server.http}/realtime/v1", "unchecked")
    url = f"http://{server.http}/realtime/v1/api/broadcast/log/events/say?private=true&persist=true"
    assert httpx.post(url, json={"stored": True}, trust_env=False).status_code == 202
    messages = []
    channel = client.channel("log", {"config": {"private": True, "broadcast": {"replay": {"since": 0}}}})
    await channel.on_broadcast("say", messages.append).subscribe()
    await until("the replay", lambda: messages)
    assert messages[0]["payload"] == {"stored": True} and messages[0]["meta"]["replayed"], messages
    await client.remove_all_channels()


async def check(servers):
    errors = ErrorLog()
    logging.getLogger().addHandler(errors)
    servers.append(Server("a"))
    servers.append(Server("b", servers[0]))
    servers.append(Server("c", servers[0]))
    a, b, c = servers
    await until("the start", lambda: all(server.has_started() for server in servers))

    members = [Member(a, "ada"), Member(b, "bob")]
    ada, bob = members
    for member in members:
        await member.join()
    await until("both online", lambda: all(member.online() == ["ada", "bob"] for member in members))
    await check_serializers(b, members)
    await check_replay(a)
    await ada.channel.http_send("say", {"by": "HTTP"})
    for member in members:
        await member.expect([{"by": "HTTP"}])

    c.kill()
    await until("the rejoins", lambda: all(member.has_rejoined() for member in members))
    await bob.channel.send_broadcast("say", {"after": "the crash"})
    await ada.expect([{"after": "the crash"}])
    for member in members:
        assert member.online() == ["ada", "bob"] and not member.left, (member.online(), member.left)

    await bob.client.remove_all_channels()
    await until("the leave", lambda: ada.online() == ["ada"])
    await ada.client.remove_all_channels()
    assert not errors.messages, errors.messages


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    servers = []
    try:
        asyncio.run(check(servers))
    finally:
        for server in servers:
            server.kill()
    print(f"realtime {version('realtime')} for Python: passed: serializer 1.0.0, broadcasts, HTTP, replay, presence through a crash")


if __name__ == "__main__":
    main()

"""The part of `websockets.mjs` for Python's `websockets`: python websockets_client.py URL ROOM IDLE_SECONDS

Prints the number of messages that came back.
"""

import asyncio
import json
import sys

from websockets import ConnectionClosed
from websockets.asyncio.client import connect


async def converse(url, room, idle_seconds):
    # Without pings of its own, so that only the server keeps the connection alive.
    async with connect(url, ping_interval=None, proxy=None) as socket:
        frames = []
        count = 0

        async def take(kind):
            while not (found := [frame for frame in frames if frame["type"] in (kind, "error")]):
                frames.append(json.loads(await socket.recv()))
            frames.remove(found[0])
            return found[0]

        def request(text):
            return json.dumps({"type": "send", "room": room, "key": str(count), "data": {"say": text}}, ensure_ascii=False)

        async def say(text, convert=str):
            nonlocal count
            await socket.send(convert(request(text)))
            reply = await take("ok")
            assert reply == {"type": "ok", "key": str(count)}, reply
            assert (await take("history"))["data"]["text"] == text
            count += 1

        await socket.send(json.dumps({"type": "join", "room": room, "key": "join"}))
        assert await take("ok") == {"type": "ok", "key": "join"}
        await say("plain")
        await say("binary é", str.encode)
        await say("x" * (64 * 1024 - len(request(""))))
        await say("fragments 🦀", list)
        await say("binary fragments 🦀", lambda message: [bytes([byte]) for byte in message.encode()])
        await (await socket.ping())

        async with connect(url, proxy=None) as oversized:
            try:
                await oversized.send(["x" * 1024] * 1024)
            except ConnectionClosed:
                pass  # The server may close before the last fragment.
            await oversized.wait_closed()
            assert oversized.close_code == 1009, oversized.close_code

        await asyncio.sleep(idle_seconds)
        await say("after the silence")
        assert sum(frame["type"] == "heartbeat" for frame in frames) >= 4, frames
    # This is the code of the server's close frame, or 1006 if none has arrived.
    assert socket.close_code == 1000, socket.close_code
    return count


print(asyncio.run(converse(sys.argv[1], sys.argv[2], float(sys.argv[3]))))

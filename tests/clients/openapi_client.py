"""Calls every operation of the HTTP API with a generated client. `openapi.mjs` runs it, and connects the users 7 and 8
to the room `lobby`: python openapi_client.py PATH_OF_OPENAPI_FILE URL TOKEN
"""

import importlib
import io
import json
import re
import sys
from pathlib import Path

from muster_api import AuthenticatedClient
from muster_api.models import DataType1 as Base64
from muster_api.models import Error, HistoryMessage, Message, MessageHeaders, Start, StreamMessage
from muster_api.types import File

description, url, token = sys.argv[1:]
client = AuthenticatedClient(url, token)
called = set()


def call(operation, status=200, **arguments):
    module = re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), operation)
    response = importlib.import_module(f"muster_api.api.default.{module}").sync_detailed(client=client, **arguments)
    assert response.status_code == status, response
    called.add(operation)
    return response.parsed


def body(data):
    return File(io.BytesIO(data))


receipt = call("broadcast", group=["lobby", "user:9"], header=["trace:7f3a"], members=True, body=body(b"hello"))
assert [(it.group, it.count, it.missing) for it in receipt.members] == [("lobby", 2, []), ("user:9", 0, [])], receipt
messages = [
    Message(group="lobby", payload="one", headers=MessageHeaders.from_dict({"trace": "7f3a"})),
    Message(group="lobby", payload=Base64("dHdv")),
    Message(groups=["lobby", "user:7"], json={"n": 3}),
]
assert call("batch", body=messages).count == 3

orders = {"name": "rooms", "group": "orders"}
first = call("publish", **orders, idempotency_key="order-42", body=body(b"\xff"))
assert first.repeat is False
messages = [HistoryMessage("orders", payload="dropped", key="order-42"), HistoryMessage("orders", json=[1], key="order-43")]
repeat, second = call("publishBatch", name="rooms", body=messages).results
assert (repeat.position, repeat.repeat, second.repeat) == (first.position, True, False)
assert [it.payload for it in call("readHistory", **orders).messages] == [Base64("/w=="), "[1]"]
assert call("readHistory", **orders, after=first.position).next_ == second.position
assert call("readHistory", **orders, before=second.position, limit=1).next_ == first.position

answer = {"name": "rooms", "group": "answer:1"}
assert call("publishAt", **answer, offset=1, body=[StreamMessage(payload="a"), StreamMessage(json=1)]).offset == 2
assert call("publishAt", status=409, **answer, offset=2, body=[StreamMessage(payload="b")]).offset == 2
assert [it.payload for it in call("readHistory", **answer, start=Start.BEGINNING, limit=1).messages] == ["a"]
call("clearHistory", **answer)
assert call("readHistory", **answer).messages == []

assert call("count", group="lobby").count == 2
page = call("groups", prefix="user:", limit=1)
assert page.groups + call("groups", prefix="user:", after=page.next_).groups == ["user:7", "user:8"]
assert call("presence", group="lobby").entries == []
assert call("countPresence", group="lobby").keys == 0
assert call("remove", members_of="user:7", from_="lobby").count == 1
assert call("close", members_of="user:8").count == 1

error = call("count", status=400, group="")
assert isinstance(error, Error) and error.error == "malformed", error

paths = json.loads(Path(description).read_text())["paths"].values()
assert called == {operation["operationId"] for path in paths for operation in path.values()}, called
print(len(called))

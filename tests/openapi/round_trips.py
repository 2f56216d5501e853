"""Tests the client that openapi-python-client generated, which must be importable as `kvorum_client`.

    round_trips.py URL sync|async|credentials

`credentials` expects that authentication is enabled, and that the password of `root` is `tests`.
"""

import asyncio
import base64
import sys

import httpx
from kvorum_client import AuthenticatedClient, Client, models
from kvorum_client.api.auth import rules
from kvorum_client.api.base import read, write
from kvorum_client.api.history import changes, history
from kvorum_client.api.kv import delete_key, get_key, head_key, issue_stamp, list_keys, put_key
from kvorum_client.api.leases import get_lease, grant_lease, keep_lease_alive, list_leases, revoke_lease
from kvorum_client.api.management import archive_status, build_snapshot, list_alarms, list_quotas, members
from kvorum_client.api.status import health, load, metrics, metrics_history, ready, status, version
from kvorum_client.api.txn import txn
from kvorum_client.types import File

BINARY = bytes(range(256))
VALUES = {
    "text": 'grüße, "世界"\n'.encode(),
    "binary": BINARY,
    "empty": b"",
    "a/b//c/": b"slashes",
    "ä ?#%+": b"escapes",
}


class Api:
    """Calls operations in either style, so that both run the same tests."""

    def __init__(self, client, asynchronous):
        self.client, self.asynchronous = client, asynchronous

    async def send(self, code, operation, *path, **arguments):
        """Call an operation, check its status code and return the response."""
        if self.asynchronous:
            response = await operation.asyncio_detailed(*path, client=self.client, **arguments)
        else:
            response = operation.sync_detailed(*path, client=self.client, **arguments)
        assert response.status_code == code, (operation.__name__, response.status_code, response.content)
        return response

    async def call(self, code, operation, *path, **arguments):
        """Like `send`, but return the parsed body."""
        return (await self.send(code, operation, *path, **arguments)).parsed

    async def put(self, code, key, value, **arguments):
        # The asynchronous client can't send a file object, so the payload is plain bytes.
        return await self.call(code, put_key, key, body=File(payload=value), **arguments)

    async def get(self, key, **arguments):
        return (await self.call(200, get_key, key, **arguments)).payload.read()


async def values(api, prefix):
    for name, value in VALUES.items():
        assert (await api.put(201, prefix + name, b"old")).created
        assert (await api.put(200, prefix + name, value)).version == 2
        assert await api.get(prefix + name) == value
    assert await api.get(prefix + "binary", consistency=models.Consistency.LOCAL) == BINARY
    assert (await api.send(200, head_key, prefix + "text")).headers["X-Kvorum-Version"] == "2"

    assert (await api.call(404, get_key, prefix + "missing")).error.code == "not_found"
    assert (await api.send(404, head_key, prefix + "missing")).headers["X-Kvorum-Error"] == "not_found"
    await api.send(400, head_key, prefix + "text", revision=2**60)


async def listing(api, prefix):
    first = await api.call(200, list_keys, prefix=prefix, limit=2)
    last = await api.call(200, list_keys, cursor=first.cursor)
    assert first.more and not last.more
    items = {item.key.removeprefix(prefix): item for item in first.items + last.items}
    assert list(items) == sorted(VALUES)
    assert items["text"].value.encode() == VALUES["text"]
    assert base64.b64decode(items["binary"].value_base64) == BINARY
    assert (await api.call(200, list_keys, prefix=prefix, count_only=True)).count == len(VALUES)


async def conditions(api, key):
    first = await api.put(201, key, b"1", if_none_match="*")
    etag = f'"{first.revision}"'
    await api.send(304, get_key, key, if_none_match=etag)
    retry = {"idempotency_key": key, "x_kvorum_stamp": (await api.call(200, issue_stamp)).stamp}
    second = await api.put(200, key, b"2", if_match=etag, **retry)
    assert await api.put(200, key, b"2", if_match=etag, **retry) == second
    error = (await api.put(412, key, b"3", if_match=etag)).error
    assert (error.code, error.details["mod_revision"]) == ("condition_failed", second.revision)
    assert (await api.call(200, delete_key, key)).deleted == 1
    assert [item.type_ for item in (await api.call(200, history, key)).versions] == ["delete", "put", "put"]


async def lease(api, key):
    lease_id = (await api.call(201, grant_lease, body=models.GrantBody(ttl=600))).id
    await api.put(201, key, b"alive", lease=lease_id)
    assert (await api.call(200, keep_lease_alive, lease_id)).ttl == 600
    assert [item.key for item in (await api.call(200, get_lease, lease_id, keys=True)).keys] == [key]
    assert lease_id in (await api.call(200, list_leases)).leases
    assert (await api.call(200, revoke_lease, lease_id)).revoked == lease_id
    await api.send(404, get_key, key)


async def transaction(api, key):
    absent = models.CompareBody(
        key=key, target=models.CompareTarget.CREATE_REVISION, relation=models.CompareOperator.EQUAL, number=0
    )
    body = models.TxnBody(
        compare=[absent],
        then=[models.OpBody(put=models.PutBody(key=key, value="mine"))],
        else_=[models.OpBody(get=models.GetBody(key=key))],
    )
    won, lost = await api.call(200, txn, body=body), await api.call(200, txn, body=body)
    assert won.succeeded and won.results[0].put.revision == won.revision
    assert not lost.succeeded and lost.results[0].get.items[0].value == "mine"


async def base_api(api, key):
    body = models.BaseWriteType0.from_dict({"Put": {"key": key, "value": "plain"}})
    assert await api.call(200, write, body=body) == "Ok"
    assert (await api.call(200, read, body=key)).ok == "plain"


async def reports(api):
    """Check that the client can parse each report."""
    for operation in (health, ready, version, status, metrics, metrics_history, load, changes):
        assert await api.call(200, operation) is not None
    for operation in (members, list_alarms, list_quotas, rules, archive_status):
        assert await api.call(200, operation) is not None
    assert (await api.call(200, build_snapshot)).log_id.index > 0


async def round_trips(api, prefix):
    await values(api, prefix + "values/")
    await listing(api, prefix + "values/")
    await conditions(api, prefix + "conditional")
    await lease(api, prefix + "leased")
    await transaction(api, prefix + "lock")
    await base_api(api, prefix + "plain")
    await reports(api)


async def credentials(url):
    anonymous = Api(Client(url), False)
    assert (await anonymous.call(401, get_key, "key")).error.code == "unauthenticated"
    assert (await anonymous.call(401, status)).error.code == "unauthenticated"
    password = base64.b64encode(b"root:tests").decode()
    token = httpx.post(f"{url}/v3/auth/authenticate", json={"name": "root", "password": "tests"}).json()["token"]
    for scheme, secret in (("Basic", password), ("Bearer", token)):
        api = Api(AuthenticatedClient(url, token=secret, prefix=scheme), False)
        assert (await api.call(200, status)).ready
        await api.call(404, get_key, f"python/{scheme}")


async def main(url, mode):
    if mode == "credentials":
        await credentials(url)
    else:
        await round_trips(Api(Client(url, raise_on_unexpected_status=True), mode == "async"), f"python/{mode}/")


asyncio.run(main(*sys.argv[1:]))

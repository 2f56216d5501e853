"""Tests `get` and `put` of examples/python/kvorum.py against the cluster at KVORUM_ENDPOINTS."""

import unittest
from unittest import mock

import httpx
import kvorum
from kvorum import Rejected, Unavailable, get, put


def losing_responses(count):
    """Let the nodes execute every request, but lose the first `count` responses."""
    request = kvorum.http.request
    lost = []

    def lossy(*arguments, **options):
        response = request(*arguments, **options)
        if len(lost) == count:
            return response
        lost.append(response)
        raise httpx.ReadError("the response was lost")

    return mock.patch.object(kvorum.http, "request", lossy)


class Keys(unittest.TestCase):
    def assert_rejected(self, code, *arguments, **options):
        with self.assertRaises(Rejected) as caught:
            put(*arguments, **options)
        self.assertEqual(caught.exception.code, code)

    def test_values_keep_their_bytes(self):
        self.assertIsNone(get("py/value"))
        for value in b"", b"hello", b'{"a":1}', bytes(range(256)):
            revision = put("py/value", value)
            self.assertEqual(get("py/value"), (value, revision))

    def test_keys_keep_their_bytes(self):
        for key in "py/a b+c?d#e%2F", "py/a/../b", "py//", "py/é\n", b"py/\xff\x00", ".", "..":
            revision = put(key, "é")
            self.assertEqual(get(key), ("é".encode(), revision))
            items = kvorum.request("GET", "/v1/kv", params={"revision": revision})["items"]
            stored = [kvorum.text(it, "key") for it in items if it["mod_revision"] == revision]
            self.assertEqual(stored, [key if isinstance(key, str) else key.decode(errors="replace")])

    def test_failed_condition_writes_nothing(self):
        first = put("py/condition", "1", if_revision=0)
        self.assert_rejected("condition_failed", "py/condition", "2", if_revision=0)
        second = put("py/condition", "3", if_revision=first)
        self.assert_rejected("condition_failed", "py/condition", "4", if_revision=first)
        self.assertEqual(get("py/condition"), (b"3", second))

    def test_failover_applies_a_write_once(self):
        with losing_responses(1):
            revision = put("py/failover", "v", if_revision=0)
        self.assertEqual(get("py/failover"), (b"v", revision))

    def test_idempotency_key_spans_calls(self):
        with losing_responses(len(kvorum.NODES)), self.assertRaises(Unavailable):
            put("py/retry", "v", idempotency_key="py-retry")
        written = get("py/retry")
        self.assertEqual(put("py/retry", "v", idempotency_key="py-retry"), written.mod_revision)
        self.assert_rejected("idempotency_mismatch", "py/retry", "w", idempotency_key="py-retry")


if __name__ == "__main__":
    unittest.main()

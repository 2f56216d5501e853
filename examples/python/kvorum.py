"""What the examples share: reads and writes that fail over, watches, and leases that renew themselves."""

import base64
import contextlib
import json
import os
import signal
import sys
import threading
import time
import urllib.parse
import uuid
from typing import NamedTuple

import httpx

ENDPOINTS = os.environ.get("KVORUM_ENDPOINTS", "127.0.0.1:21001,127.0.0.1:21002,127.0.0.1:21003")
NODES = [node if "://" in node else f"http://{node}" for node in ENDPOINTS.split(",")]
TTL = 5
# An idle watch gets a heartbeat every 15 seconds, so a longer silence means that the node is gone.
WATCHDOG = 20

http = httpx.Client()
current = 0  # The index of the node to try first.


class Unavailable(Exception):
    """No node could serve the request. A write may have been applied all the same."""


class Rejected(Exception):
    """The cluster rejected the request, and a retry would not help."""

    def __init__(self, error):
        super().__init__(f"{error['code']}: {error['message']}")
        self.code = error["code"]


class Entry(NamedTuple):
    value: bytes
    mod_revision: int


def check(response):
    if response.is_success:
        return
    response.read()
    if response.status_code == 429 or response.is_server_error:
        raise Unavailable(response.text)
    raise Rejected(response.json()["error"])


def fail_over(node, reason):
    global current
    print(f"{NODES[node]}: {reason!r}", file=sys.stderr)
    current = (node + 1) % len(NODES)


def request(method, path, timeout=1, **options):
    """Try each node once, and return the response's JSON. The request must be safe to repeat."""
    return send(method, path, timeout, **options).json()


def send(method, path, timeout, **options):
    for _ in NODES:
        node = current
        try:
            response = http.request(method, NODES[node] + path, timeout=timeout, **options)
            check(response)
            return response
        except (httpx.TransportError, Unavailable) as error:
            fail_over(node, error)
    raise Unavailable(f"{method} {path} failed on every node")


def key_path(key):
    # With slashes and dots encoded, httpx cannot normalise a key such as `a/../b`.
    return "/v1/kv/" + urllib.parse.quote(key, safe="").replace(".", "%2E")


def get(key, timeout=5):
    """Return the key's `Entry`, or None if it does not exist. A key is text or bytes."""
    try:
        response = send("GET", key_path(key), timeout)
    except Rejected as error:
        if error.code == "not_found":
            return None
        raise
    return Entry(response.content, int(response.headers["ETag"].strip('"')))


def put(key, value, *, if_revision=None, idempotency_key=None, timeout=5):
    """Write text or bytes once, however many nodes are tried, and return the key's new mod revision.

    With `if_revision`, raise `Rejected` with the code `condition_failed` unless that is the key's mod revision; 0
    means that the key must not exist. To call again after `Unavailable`, pass the same `idempotency_key` each time.
    """
    headers = {"Idempotency-Key": str(uuid.uuid4()) if idempotency_key is None else idempotency_key}
    if if_revision == 0:
        headers["If-None-Match"] = "*"
    elif if_revision is not None:
        headers["If-Match"] = f'"{if_revision}"'
    return request("PUT", key_path(key), timeout, content=value, headers=headers)["revision"]


def watch(prefix, revision):
    """Yield the events of each revision after `revision`, resuming on another node if one fails."""
    while True:
        node = current
        params = {"prefix": prefix, "from_revision": revision + 1}
        timeout = httpx.Timeout(1, read=WATCHDOG)
        try:
            with http.stream("GET", f"{NODES[node]}/v1/watch", params=params, timeout=timeout) as response:
                check(response)
                for event, data in server_sent_events(response):
                    if event == "error":
                        # If the error is permanent, the next node rejects the request.
                        raise Unavailable(data["error"]["message"])
                    if event == "change":
                        yield data["events"]
                    revision = data["revision"]
            raise Unavailable("the watch ended")
        except (httpx.TransportError, Unavailable) as error:
            fail_over(node, error)
            time.sleep(0.5)


def server_sent_events(response):
    # iter_lines() would also split at the Unicode line separators in a value.
    pending = ""
    for chunk in response.iter_text():
        *messages, pending = (pending + chunk).split("\n\n")
        for message in messages:
            fields = dict(line.split(": ", 1) for line in message.split("\n") if ": " in line)
            if "data" in fields:
                yield fields["event"], json.loads(fields["data"])


def text(item, field):
    """Return an item's key or value, replacing bytes that are not UTF-8."""
    if field in item:
        return item[field]
    return base64.b64decode(item[f"{field}_base64"]).decode(errors="replace")


class Lease:
    """A lease that a thread renews until the `with` block ends, which revokes it."""

    def __enter__(self):
        sent = time.monotonic()
        self.id = request("POST", "/v1/leases", json={"ttl": TTL})["id"]
        self._deadline = sent + TTL
        self._ended = threading.Event()
        threading.Thread(target=self._renew, daemon=True).start()
        return self

    def __exit__(self, *_):
        self._ended.set()
        with contextlib.suppress(Unavailable, Rejected):  # Then it expires, or already has.
            request("DELETE", f"/v1/leases/{self.id}")

    def _renew(self):
        while not self._ended.wait(1):
            # The cluster restarts the TTL after this instant, however late its response arrives.
            sent = time.monotonic()
            try:
                request("POST", f"/v1/leases/{self.id}/keep-alive")
                self._deadline = sent + TTL
            except Unavailable:
                pass
            except Rejected:
                self._ended.set()

    def end_with_key(self, key, create_revision):
        """End the lease when this key is deleted."""
        # The watch is prompt, and the reads go on while it is stuck on a frozen node.
        for watches in True, False:
            threading.Thread(target=self._check_key, args=(key, create_revision, watches), daemon=True).start()

    def _check_key(self, key, create_revision, watches):
        while self.alive():
            # An error is no loss: the renewals decide how long to go on without the cluster.
            with contextlib.suppress(Unavailable, Rejected):
                page = request("GET", "/v1/kv", params={"prefix": key})
                if all(item["create_revision"] != create_revision for item in page["items"]):
                    self._ended.set()
                elif watches:
                    next(watch(key, page["revision"]))
                    continue
            self._ended.wait(1)

    def alive(self):
        """Return whether the lease has not been ended, and cannot have expired yet."""
        return not self._ended.is_set() and time.monotonic() < self._deadline

    def wait_until_lost(self):
        while self.alive():
            self._ended.wait(self._deadline - time.monotonic())


def with_leases(job):
    """Call `job` with a lease, and again with a new one whenever it ends, until SIGINT or SIGTERM."""
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: sys.exit())
    while True:
        try:
            with Lease() as lease:
                job(lease)
        except Unavailable:
            time.sleep(0.5)
        except Rejected as error:
            if error.code != "lease_not_found":
                raise

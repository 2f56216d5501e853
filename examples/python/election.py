"""Elect one leader among several processes: python election.py NAME [PREFIX]"""

import contextlib
import sys
import time

import kvorum

if len(sys.argv) not in (2, 3):
    sys.exit(__doc__)
NAME = sys.argv[1]
PREFIX = sys.argv[2] if len(sys.argv) == 3 else "election/scheduler"


def campaign(lease, key):
    """Join the queue, as etcd's clients do. Return the fencing token if this lease's key is the oldest."""
    oldest = {"get": {"prefix": f"{PREFIX}/", "sort_by": "create_revision", "limit": 1}}
    txn = {
        "compare": [{"key": key, "target": "create_revision", "relation": "=", "number": 0}],
        "then": [{"put": {"key": key, "value": NAME, "lease": lease.id}}, oldest],
        # An earlier attempt has created the key, even if its response was lost.
        "else": [oldest],
    }
    holder = kvorum.request("POST", "/v1/txn", json=txn)["results"][-1]["get"]["items"][0]
    return holder["create_revision"] if holder.get("lease") == lease.id else None


def lead(lease, token):
    try:
        print(f"{NAME} leads with token {token}", flush=True)
        # Replace this with your own work: check lease.alive() before each step, and pass the token on.
        lease.wait_until_lost()
    finally:
        print(f"{NAME} stepped down", flush=True)


def run(lease):
    key = f"{PREFIX}/{lease.id:x}"
    while lease.alive():
        with contextlib.suppress(kvorum.Unavailable):
            token = campaign(lease, key)
            if token and lease.alive():
                lease.end_with_key(key, token)
                return lead(lease, token)
        time.sleep(1)


kvorum.with_leases(run)

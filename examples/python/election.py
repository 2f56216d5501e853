"""Elect one leader among several processes: python election.py NAME [KEY]"""

import contextlib
import sys
import time

import kvorum

if len(sys.argv) not in (2, 3):
    sys.exit(__doc__)
NAME = sys.argv[1]
KEY = sys.argv[2] if len(sys.argv) == 3 else "election/scheduler"


def campaign(lease):
    """Create the key if it is absent. Return the fencing token if this lease holds the key."""
    txn = {
        "compare": [{"key": KEY, "target": "create_revision", "relation": "=", "number": 0}],
        "then": [{"put": {"key": KEY, "value": NAME, "lease": lease.id}}, {"get": {"key": KEY}}],
        # An earlier attempt may have succeeded without a response, so read the key in both cases.
        "else": [{"get": {"key": KEY}}],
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
    while lease.alive():
        with contextlib.suppress(kvorum.Unavailable):
            token = campaign(lease)
            if token and lease.alive():
                return lead(lease, token)
        time.sleep(1)


kvorum.with_leases(run)

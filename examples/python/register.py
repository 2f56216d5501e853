"""Register a service for as long as this process lives: python register.py NAME ADDRESS"""

import sys
from urllib.parse import quote

import kvorum

if len(sys.argv) != 3:
    sys.exit(__doc__)
NAME, ADDRESS = sys.argv[1:]


def register(lease):
    path = f"/v1/kv/services/api/{quote(NAME, safe='')}"
    kvorum.request("PUT", path, params={"lease": lease.id}, content=ADDRESS)
    print(f"registered {NAME}", flush=True)
    lease.wait_until_lost()


kvorum.with_leases(register)

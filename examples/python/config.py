"""Follow the configuration under a prefix: python config.py PREFIX"""

import json
import sys
import time

import kvorum


def load(prefix):
    """Return all keys and values under the prefix, and the revision that they reflect."""
    config, params = {}, {"prefix": prefix}
    while True:
        page = kvorum.request("GET", "/v1/kv", params=params, timeout=5)
        for item in page["items"]:
            config[kvorum.text(item, "key").removeprefix(prefix)] = kvorum.text(item, "value")
        if not page["more"]:
            return config, page["revision"]
        params["cursor"] = page["cursor"]


def apply(config):
    """Replace this with your own code."""
    print("config:", json.dumps(config, sort_keys=True, separators=(",", ":"), ensure_ascii=False), flush=True)


def follow(prefix):
    config, revision = load(prefix)
    apply(config)
    for events in kvorum.watch(prefix, revision):
        for event in events:
            key = kvorum.text(event, "key").removeprefix(prefix)
            if event["type"] == "put":
                config[key] = kvorum.text(event, "value")
            else:
                config.pop(key, None)
        apply(config)  # Once per revision, so that a transaction takes effect as a whole.


if len(sys.argv) != 2:
    sys.exit(__doc__)
while True:
    try:
        follow(sys.argv[1])
    except kvorum.Unavailable:
        time.sleep(0.5)
    except kvorum.Rejected as error:
        # After these two, the watch cannot resume, so list the keys again.
        if error.code not in ("compacted", "future_revision"):
            raise

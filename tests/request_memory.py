#!/usr/bin/env python3
"""Sends requests that grow when they are decoded or quoted to a node with 256 MiB of memory.

    tests/request_memory.py KVORUM [CASE...]

Each case runs on a new node. It must reject the request, keep serving, and take at most four times the request's size
besides what the memory budget counts.

The node takes its defaults from a replaced /proc/meminfo. That needs a mount namespace, and the script is skipped
without one. PART_RESULTS may name a file that receives one line per case: result, seconds, name.
"""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.dont_write_bytecode = True
from connection_memory import Grpc, NodeWithClients, Refused, field  # noqa: E402
from lib.results import record  # noqa: E402
from worst_cases import KIB, MIB, NODE_MEMORY, enter_mount_namespace  # noqa: E402

# Just below the default of `max_request_bytes`.
SIZE = 8_300_000


def filled(start, item, end):
    return start + item * (SIZE // len(item)) + end


def long_string(template):
    """Puts a string in the place of `@` that an error would quote with six bytes for each character."""
    return template.replace(b"@", filled(b'"', b"\x7f", b'"'))


# The path and the body. A path without a leading slash is a gRPC method.
CASES = {
    "string_for_a_batch": ("/v1/batch", long_string(b"@")),
    "empty_urls_by_grpc": ("etcdserverpb.Cluster/MemberAdd", filled(b"", field(1, b""), b"")),
    "empty_urls_by_json": ("/v3/cluster/member/add", filled(b'{"peerURLs":[', b'"",', b'""]}')),
    "short_urls": ("etcdserverpb.Cluster/MemberUpdate", filled(field(1, 1), field(2, b"a"), b"")),
    "million_voters": ("/change-membership", str(list(range(1_000_000))).encode()),
    "many_compares": (
        "/v1/txn",
        filled(b'{"compare":[', b'{"key":"k","target":"lease","relation":"=","number":0},', b"{}]}"),
    ),
    "string_for_a_write": ("/write", long_string(b'{"Put":@}')),
    "string_for_a_variant": ("/v1/txn", long_string(b'{"compare":[{"target":{"value":@}}]}')),
    "long_field_name": ("/v1/txn", long_string(b"{@:1}")),
    "string_for_a_flag": ("/v3/kv/put", long_string(b'{"prev_kv":@}')),
    "bad_base64": ("/v3/kv/put", long_string(b'{"value":@}')),
    "nested_transactions": ("etcdserverpb.KV/Txn", field(2, filled(b"", field(4, b""), b""))),
    "string_for_an_append": ("/append", long_string(b"@")),
}


async def call_grpc(node, method, message):
    client = Grpc(node)
    await client.connect()
    try:
        await client.call(method, message)
    except Refused as error:
        return str(error)
    finally:
        client.writer.close()
    raise AssertionError("the request was accepted")


def check(node, path, body):
    Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    before, _ = node.memory()
    if path.startswith("/"):
        status, text = node.try_call("POST", path, body)
        assert status in (400, 413), f"{status} {text[:300]}"
    else:
        text = asyncio.run(call_grpc(node, path, body))
    taken = node.memory()[0] - before
    node.await_service()

    # The budget counts the body itself.
    assert taken <= 5 * len(body), f"the request has taken {taken // MIB} MiB"
    assert len(text) < 4 * KIB, f"the error has {len(text)} characters"
    return f"{taken // MIB} MiB"


def run(binary, name):
    started, result = time.monotonic(), "ok"
    with tempfile.TemporaryDirectory() as work:
        node = NodeWithClients(binary, Path(work), has_tls=False, frees_at_once=True)
        try:
            node.bootstrap()
            details = check(node, *CASES[name])
        except Exception:
            result, details = "FAILED", f"{traceback.format_exc()}{node.log.read_text()[-2000:]}"
        finally:
            node.close()
    print(f"{record(result, started, name)}: {details}", flush=True)
    return result == "ok"


def main(binary, *names):
    enter_mount_namespace("the memory of requests")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.NamedTemporaryFile("w") as meminfo:
        print(f"MemTotal: {NODE_MEMORY // KIB} kB", file=meminfo, flush=True)
        subprocess.run(["mount", "--bind", meminfo.name, "/proc/meminfo"], check=True)
        results = [run(os.path.abspath(binary), name) for name in names or CASES]
    sys.exit(not all(results))


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 1 else sys.exit(__doc__)

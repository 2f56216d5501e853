#!/usr/bin/env python3
"""Measures the outage of a takeover beside that of etcd's own restart, on the same data.

    benches/takeover.py KVORUM ETCD [MEMBERS [GB [RUNS]]]

The defaults are three members, a database of 1 GB and three runs. The data is that of size.py, with its whole history.
An outage lasts from the start of all members to the first successful write, with a cold or a warm page cache. Each
Kvorum process has 384 MiB of memory, including what it adds to that cache. etcd has no limit.
"""

import base64, json, os, shutil, signal, statistics, subprocess, sys, tempfile, time, urllib.request  # noqa: E401
from contextlib import ExitStack, suppress
from pathlib import Path

sys.dont_write_bytecode = True
from size import BATCH_KEYS, GB, MIB, Cgroup, drop_page_cache, record  # noqa: E402

MEMORY, FIRST_PORT, TIMEOUT_SECONDS = 384 * MIB, 27600, 600
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def url(member, is_peer=False):
    return f"http://127.0.0.1:{FIRST_PORT + 2 * member + is_peer}"


def call(member, path, body, timeout=60):
    with HTTP.open(f"{url(member)}/v3/{path}", json.dumps(body).encode(), timeout) as response:
        return json.load(response)


def flags(directory, member, members):
    cluster = ",".join(f"n{other}={url(other, True)}" for other in range(members))
    return [f"--name=n{member}", f"--data-dir={directory}/{member}", f"--initial-cluster={cluster}",
            f"--listen-client-urls={url(member)}", f"--advertise-client-urls={url(member)}",
            f"--listen-peer-urls={url(member, True)}", f"--initial-advertise-peer-urls={url(member, True)}",
            f"--max-txn-ops={BATCH_KEYS}", "--quota-backend-bytes=8000000000",
            # As many keys between snapshots as with single puts and etcd 3.5's default.
            f"--snapshot-count={100_000 // BATCH_KEYS}"]


def retry(processes, *request):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline and all(process.poll() is None for process in processes):
        with suppress(OSError):
            return call(*request)
        time.sleep(0.05)
    sys.exit(f"the cluster does not serve; exit codes: {[process.poll() for process in processes]}")


def run(program, directory, members, memory, then):
    """Starts all members, and returns the seconds until a write succeeds and the result of `then`."""
    with ExitStack() as cleanup:
        started, processes = time.monotonic(), []
        for member in range(members):
            spawn = Cgroup(memory, cleanup).spawn if memory else subprocess.Popen
            log = cleanup.enter_context(open(directory / f"{member}.log", "w"))
            processes.append(spawn([*program, *flags(directory, member, members)], stderr=log))
            cleanup.callback(processes[-1].wait)
            cleanup.callback(processes[-1].terminate)
        retry(processes, 0, "kv/put", {"key": "YQ=="}, 1)
        return time.monotonic() - started, then(processes)


def load(size):
    number = 0
    while int(call(0, "maintenance/status", {})["dbSize"]) < size:
        records = map(record, range(number, number + BATCH_KEYS))
        puts = [{"request_put": {"key": base64.b64encode(key).decode(), "value": value.decode()}} for key, value in records]
        call(0, "kv/txn", {"success": puts})
        number += BATCH_KEYS


def measure(processes):
    """Returns the number of keys on each member, and the highest peak resident memory in MiB."""
    count = {"key": "AA==", "range_end": "AA==", "count_only": True}
    keys = [retry(processes, member, "kv/range", count)["count"] for member in range(len(processes))]
    statuses = [Path(f"/proc/{process.pid}/status").read_text().split() for process in processes]
    return keys, max(int(status[status.index("VmHWM:") + 1]) >> 10 for status in statuses)


def compare(kvorum, etcd, original, members, is_cold):
    """Returns the seconds of a restart and of a takeover."""
    if is_cold:
        drop_page_cache(original)
    restart, (keys, etcd_memory) = run([etcd], original, members, None, measure)
    # Kvorum does not modify etcd's files, so links suffice.
    copy = shutil.copytree(original, original.with_name("kvorum"), copy_function=os.link)
    if is_cold:
        drop_page_cache(copy)
    takeover, (found, memory) = run([kvorum, "etcd"], copy, members, MEMORY, measure)
    assert found == keys, f"{found} keys instead of {keys}"
    shutil.rmtree(copy)
    print(f"{keys[0]} keys: etcd {restart:.1f} s in {etcd_memory} MiB, takeover {takeover:.1f} s in {memory} MiB", flush=True)
    return restart, takeover


def main(kvorum, etcd, members=3, gigabytes=1, runs=3):
    with tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR", "/var/tmp")) as work:
        original = Path(work, "etcd")
        original.mkdir()
        run([etcd], original, int(members), None, lambda _: load(float(gigabytes) * GB))
        for cache in ("warm", "cold"):
            pairs = [compare(kvorum, etcd, original, int(members), cache == "cold") for _ in range(int(runs))]
            restart, takeover = map(statistics.median, zip(*pairs))
            print(f"{cache} medians: etcd {restart:.1f} s, takeover {takeover:.1f} s, ratio {takeover / restart:.1f}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    main(*sys.argv[1:]) if len(sys.argv) > 2 else sys.exit(__doc__)

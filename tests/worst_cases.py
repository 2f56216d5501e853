#!/usr/bin/env python3
"""Applies the most expensive log entry of each command to a node with 256 MiB of memory.

    tests/worst_cases.py KVORUM [CASE...]

Each case runs first on a nearly full disk, where it may be rejected or postponed, and then with enough space. The node
is killed after each run, so that it replays the entry. It must serve again, and stay within its memory throughout.
The output has the figures of "Cost of one log entry" in docs/design/reliability.md.

The disk is a tmpfs, and the node takes its defaults from a replaced /proc/meminfo. Both need a mount namespace, and the
script is skipped without one. PART_RESULTS may name a file that receives one line per case: result, seconds, name.
"""

import base64, itertools, os, shutil, signal, subprocess, sys, tempfile, threading, time, traceback  # noqa: E401
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True
from lib.node import Node  # noqa: E402
from lib.results import record, skip_all  # noqa: E402

KIB, MIB = 1 << 10, 1 << 20
NODE_MEMORY, ENTRY_MEMORY = 256 * MIB, 128 * MIB
DISK, RESERVE = 4096 * MIB, 128 * MIB
MAX_KEYS, MAX_KEY_BYTES, MAX_OPS = 1 << 20, 64 * KIB, 32_768
CASES = {}


def until(description, condition, seconds=240):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.05)
    return result


def b64(text):
    return base64.b64encode(text.encode()).decode()


def noise(length):
    """Returns text that does not compress well."""
    return base64.b64encode(os.urandom(length))[:length].decode()


def key(number, length=0):
    return f"k/{number:07}" + noise(max(0, length - 9))


class SmallNode(Node):
    """A single voter on a disk of its own."""

    def __init__(self, binary, work):
        super().__init__(binary, work / "disk/data", work / "log")
        self.disk = work / "disk"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK}", "kvorum-test", self.disk], check=True)
        self.options = {"disk-reserve-bytes": RESERVE, "max-key-bytes": MAX_KEY_BYTES, "max-txn-ops": MAX_OPS,
                        "request-timeout": "2m"}

    def await_service(self):
        self.until("it serves", lambda: self.try_call("GET", "/v1/kv/absent")[0] == 404)

    def bootstrap(self):
        self.start()
        self.call("POST", "/init", [])
        self.await_service()

    def restart(self, how=signal.SIGKILL):
        self.memory()
        self.stop(how)
        self.start()
        self.await_service()
        self.memory()

    def close(self):
        self.kill()
        subprocess.run(["umount", "--lazy", self.disk], check=True)

    def write(self, method, path, body=None):
        """Returns whether a write was executed, as opposed to rejected for lack of space."""
        status, text = self.try_call(method, path, body)
        is_rejected = "insufficient_space" in text or "--chunked --compact" in text or "space exceeded" in text
        assert status == 200 or status == 507 or is_rejected, f"{method} {path}: {status} {text[:300]}"
        return status == 200

    def fill(self, items):
        """Puts triples of key, value and lease."""
        puts, size = [], 0
        for name, value, lease in items:
            puts.append({"put": {"key": name, "value": value, "lease": lease}})
            size += len(name) + len(value) + 100
            if size >= MIB:
                self.call("POST", "/v1/txn", {"then": puts})
                puts, size = [], 0
        if puts:
            self.call("POST", "/v1/txn", {"then": puts})

    def grant(self, count, ttl=lambda: 3600):
        """Grants the leases 1 to `count`."""
        def grant_some(first):
            connection = self.connect()
            for lease in range(first, count + 1, 8):
                self.call("POST", "/v1/leases", {"id": lease, "ttl": ttl()}, connection)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(grant_some, range(1, 9)))

    def has_key(self, prefix="k/"):
        return bool(self.call("GET", f"/v1/kv?prefix={prefix}&keys_only=true&limit=1")["items"])

    def revision(self):
        return self.status()["revision"]

    def free(self):
        return shutil.disk_usage(self.disk).free

    def leave_free(self, free):
        """Takes the rest of the disk, as another program might, or gives it back if `free` is `None`."""
        filler = self.disk / "filler"
        if free is None or free > self.free():
            filler.unlink(missing_ok=True)
        if free is not None:
            with filler.open("ab") as file:
                # In steps, because the node may be writing.
                while (surplus := self.free() - free) > 0:
                    os.posix_fallocate(file.fileno(), filler.stat().st_size, min(surplus, 8 * MIB))
        # The node measures its disk once a second.
        time.sleep(1.5)
        # A node that is short of space purges its log. Take that space too, or the disk would not be nearly full.
        if free is not None and self.free() > free + 8 * MIB:
            self.leave_free(free)

    def memory(self):
        """Checks the peak of the node's memory. Returns that and its current memory, without its executable."""
        fields = self.process_status()
        peak = fields["VmHWM"] - fields["RssFile"]
        assert peak <= NODE_MEMORY, f"the node has used {peak // MIB} MiB"
        return peak, fields["RssAnon"]

    def watch(self):
        """Starts a watcher of other keys, for which apply collects events."""
        connection = self.connect()
        connection.request("GET", "/v1/watch?prefix=watched/")
        self.watcher = connection.getresponse()


def case(prepare):
    """Registers a case. `prepare` fills a node, and returns a function that returns whether its entry was executed."""
    CASES[prepare.__name__] = lambda node: run_twice(node, prepare(node))
    return prepare


def run_twice(node, apply):
    # A restart separates the memory of the entry from that of the preparation.
    node.restart(signal.SIGTERM)
    for free in (RESERVE + 16 * MIB, None):
        node.leave_free(free)
        node.watch()
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
        (_, memory), free_before, started = node.memory(), node.free(), time.monotonic()
        is_executed = apply()
        seconds, (peak, _), disk = time.monotonic() - started, node.memory(), free_before - node.free()
        assert peak - memory <= ENTRY_MEMORY, f"the entry has taken {(peak - memory) // MIB} MiB"
        node.restart()
        if is_executed:
            return (f"{seconds:.1f} s, {(peak - memory) // MIB} MiB of memory ({peak // MIB} in all), "
                    f"{disk // MIB} MiB of disk{'' if free else ', once there was space'}")
    raise AssertionError("the entry was not executed although there was space")


def delete_all(node):
    return lambda: node.write("POST", "/v1/txn", {"then": [{"delete": {"prefix": "k/"}}]})


def revoke(node, revisions):
    """Revokes the lease 1 once there is space. Otherwise it would be split, as in `revocation_that_does_not_fit`."""
    before = node.revision()

    def apply():
        if node.free() < 2 * RESERVE:
            return False
        assert node.write("DELETE", "/v1/leases/1")
        assert revisions(node.revision() - before), f"it took {node.revision() - before} revisions"
        return True

    return apply


def interleaved(count, length, run_keys):
    """Returns keys of the lease 1, in runs with another key after each."""
    for number in range(count):
        yield key(number, length), "v", 1
        if number % run_keys == run_keys - 1:
            yield key(number) + "~", "v", 0


@case
def range_of_most_keys(node):
    node.fill((key(number, 60), noise(1023), 0) for number in range(MAX_KEYS))
    return delete_all(node)


@case
def range_of_most_key_bytes(node):
    node.grant(1)
    node.fill((key(number, 4 * KIB), "v", 1) for number in range(65_536))
    return delete_all(node)


@case
def range_of_longest_keys(node):
    """RocksDB keeps the first and last key of each file in memory, so many more would not fit even at rest."""
    node.grant(1)
    node.fill((key(number, MAX_KEY_BYTES), "v", 1) for number in range(1024))
    return delete_all(node)


@case
def range_with_a_lease_for_each_key(node):
    node.grant(305_000)
    node.fill((key(number, 60), "v", number + 1) for number in range(305_000))
    return delete_all(node)


@case
def range_with_interleaved_leases(node):
    node.grant(19_000)
    node.fill((key(number, 60), "v", number % 19_000 + 1) for number in range(MAX_KEYS))
    return delete_all(node)


@case
def many_ranges(node):
    node.fill((key(number, 250), "v", 0) for number in range(MAX_KEYS))
    ranges = [{"delete": {"start": key(first), "end": key(first + 31)}} for first in range(0, MAX_KEYS, 32)]
    return lambda: node.write("POST", "/v1/txn", {"then": ranges})


@case
def lease_of_most_keys(node):
    node.grant(1)
    node.fill(interleaved(MAX_KEYS, 250, 1000))
    return revoke(node, lambda revisions: revisions == 1)


@case
def lease_of_most_scattered_keys(node):
    node.grant(1)
    node.fill(interleaved(88_000, 60, 1))
    return revoke(node, lambda revisions: revisions == 1)


@case
def lease_of_most_runs(node):
    node.grant(1)
    node.fill(interleaved(5_500 * 100, 60, 100))
    return revoke(node, lambda revisions: revisions == 1)


@case
def lease_of_longest_keys(node):
    node.grant(1)
    node.fill(interleaved(1000, MAX_KEY_BYTES, 1))
    return revoke(node, lambda revisions: revisions > 1)


def expiry(node):
    """Waits until all keys have expired, or on a nearly full disk for as long as they would need to fill it."""
    def apply():
        first = node.revision()
        until("the first keys expire", lambda: node.revision() > first or not node.has_key())
        if node.free() < 2 * RESERVE:
            time.sleep(20)
        else:
            until("all keys have expired", lambda: not node.has_key())
        return not node.has_key()

    return apply


@case
def revocation_that_does_not_fit(node):
    node.grant(1)
    node.fill((key(number), noise(1023), 1) for number in range(300_000))

    def apply():
        # The revocation continues after its request has timed out.
        assert node.try_call("DELETE", "/v1/leases/1")[0] in (200, 404, 504)
        return not node.has_key()

    return apply


@case
def expiry_of_a_large_lease(node):
    node.grant(1, lambda: 30)
    for first in range(0, 300_000, 10_000):
        node.fill((key(number), noise(1023), 1) for number in range(first, first + 10_000))
        node.call("POST", "/v1/leases/1/keep-alive")
    return expiry(node)


@case
def expiry_of_many_leases(node):
    # The leases expire together, after a setup that takes over 90 seconds on a busy machine.
    due = time.monotonic() + 210
    node.grant(100_000, lambda: round(due - time.monotonic()))
    node.fill((key(number), noise(1023), number // 3 + 1) for number in range(300_000))
    return expiry(node)


@case
def kept_values(node):
    node.fill((key(number), noise(MIB - 100), 0) for number in range(33))
    puts = [{"request_put": {"key": b64(key(number)), "ignore_value": True}} for number in range(33)]
    reads = [{"request_range": {"key": b64(key(number))}} for number in range(8)]
    return lambda: node.write("POST", "/v3/kv/txn", {"success": reads + puts})


@case
def replaced_small_values(node):
    node.fill((key(number), noise(1023), 0) for number in range(16_600))
    puts = [{"put": {"key": key(number), "value": ""}} for number in range(16_600)]
    return lambda: node.write("POST", "/v1/txn", {"then": puts})


@case
def puts_of_longest_keys(node):
    node.grant(2)
    keys = [key(number, MAX_KEY_BYTES) for number in range(75)]
    node.fill((name, "v", 1) for name in keys)
    puts = [{"put": {"key": name, "value": noise(KIB), "lease": 2}} for name in keys]
    return lambda: node.write("POST", "/v1/txn", {"then": puts})


@case
def largest_request(node):
    keys = [key(number, 4 * KIB) for number in range(1600)]
    node.fill((name, "v", 0) for name in keys)
    puts = [{"put": {"key": name, "value": noise(KIB)}} for name in keys]
    return lambda: node.write("POST", "/v1/txn", {"then": puts})


@case
def scan_of_many_gaps(node):
    """Each long key follows enough tombstones for the scan to remember them as a gap."""
    node.fill((key(number, MAX_KEY_BYTES), "v", 0) for number in range(6000))
    short_keys = [key(number) + f"~{nth}" for number in range(6000) for nth in range(20)]
    node.fill((name, "v", 0) for name in short_keys)

    def apply():
        # RocksDB would soon drop the tombstones.
        for first in range(0, len(short_keys), 10_000):
            if not node.write("POST", "/v1/txn", {"then": [{"delete": {"key": name}} for name in short_keys[first:][:10_000]]}):
                return False
        compare = {"prefix": "k/", "target": "version", "relation": "=", "number": 1}
        return node.write("POST", "/v1/txn", {"compare": [compare], "then": [{"delete": {"key": "absent"}}]})

    return apply


@case
def compaction_of_longest_keys(node):
    node.fill((key(number, MAX_KEY_BYTES), noise(KIB), 0) for number in range(1024))
    assert delete_all(node)()

    def apply():
        status, text = node.try_call("POST", "/v1/compact", {"revision": node.revision(), "physical": True})
        # With too little space, the rest is freed later.
        assert status in (200, 504), text
        return True

    return apply


@case
def change_to_the_largest_auth_store(node):
    node.call("POST", "/v3/auth/role/add", {"name": "r"})
    for number in itertools.count():
        permission = {"key": b64(key(number, MAX_KEY_BYTES)), "permType": "READWRITE"}
        status, text = node.try_call("POST", "/v3/auth/role/grant", {"name": "r", "perm": permission})
        if status != 200:
            assert number > 100, text
            return lambda: node.write("POST", "/v3/auth/role/add", {"name": "s"})


@case
def commands_of_fixed_size(node):
    node.grant(1)
    node.fill((key(number), noise(16 * KIB), 1) for number in range(6000))
    return lambda: all(node.write(*request) for request in [
        ("PUT", "/v1/quotas/k/", {"limit_bytes": 1 << 40}),
        ("POST", "/v3/lease/grant", {"TTL": 60}),
        ("POST", "/v1/leases/1/keep-alive"),
        ("POST", "/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}),
        ("POST", "/v3/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
        ("POST", "/v1/bump-revision", {"revision": 1 << 40}),
    ])


def disk_fills_during_apply(node):
    """Another program fills the disk, which no limit can foresee. The node must exit, and recover."""
    node.fill((key(number), noise(1023), 0) for number in range(500_000))
    # Otherwise the node would find space to free.
    node.call("POST", "/v3/maintenance/defragment", {})
    index = node.status()["last_log_index"]
    threading.Thread(target=node.try_call, args=("POST", "/v1/txn", {"then": [{"delete": {"prefix": "k/"}}]})).start()
    until("the deletion is in the log", lambda: node.status()["last_log_index"] > index)
    node.process.send_signal(signal.SIGSTOP)
    node.leave_free(64 * MIB)
    node.process.send_signal(signal.SIGCONT)
    # Each start replays the entry.
    for free in (16 * MIB, None):
        until("the node exits", lambda: node.process.poll() == 1, 60)
        node.leave_free(free)
        node.spawn()
    until("the deletion completes", lambda: node.try_call("GET", "/v1/kv/" + key(0))[0] == 404)
    return "recovered once there was space"


CASES[disk_fills_during_apply.__name__] = disk_fills_during_apply


def run(binary, name):
    started, result = time.monotonic(), "ok"
    with tempfile.TemporaryDirectory() as work:
        node = SmallNode(binary, Path(work))
        try:
            node.bootstrap()
            details = CASES[name](node)
        except Exception:
            result, details = "FAILED", f"{traceback.format_exc()}{node.log.read_text()[-2000:]}"
        finally:
            node.close()
    print(f"{record(result, started, name)}: {details}", flush=True)
    return result == "ok"


def enter_mount_namespace(test):
    """Restarts the script in a mount namespace of its own, unless it has one."""
    if not os.environ.get("HAS_OWN_MOUNTS"):
        unshare = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
        if subprocess.run([*unshare, "true"]).returncode:
            skip_all(test, "this user cannot create a mount namespace")
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, "HAS_OWN_MOUNTS": "1"})


def main(binary, *names):
    enter_mount_namespace("the worst cases")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.NamedTemporaryFile("w") as meminfo:
        print(f"MemTotal: {NODE_MEMORY // KIB} kB", file=meminfo, flush=True)
        subprocess.run(["mount", "--bind", meminfo.name, "/proc/meminfo"], check=True)
        sys.exit(not all([run(os.path.abspath(binary), name) for name in names or CASES]))


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 1 else sys.exit(__doc__)

#!/usr/bin/env python3
"""Measures a store that is 15 times as large as the memory of its nodes.

    benches/size.py KVORUM [GB]

GB is the size of the store, 1 by default. The output is a Markdown table, which benches/REPORT.md explains. Checks
compare counts and bytes, never times, and a failed check does not stop the run.

Each process runs in its own memory cgroup, and the script is skipped if it cannot create one. The data is in TMPDIR, or
else in /var/tmp. PART_RESULTS may name a file that receives one line per step: result, seconds, name.
"""

import base64, hashlib, json, os, random, shutil, signal, subprocess, sys, tempfile, time, traceback  # noqa: E401
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from lib import results  # noqa: E402
from lib.node import Node  # noqa: E402

KIB, MIB, MB, GB = 1 << 10, 1 << 20, 10**6, 10**9
MEMORY_RATIO, MIN_MEMORY = 15, 256 * MIB
BATCH_KEYS, LARGE_EVERY, SMALL_BYTES, LARGE_BYTES = 800, 10, 60, range(2_001, 20_000, 3)
KEYS_PER_GB = 853_000
LOADERS, CLIENTS, MAX_REQUESTS = 3, 16, 10_000
# The server's default `snapshot_log_bytes`, and its `LEARNER_GRACE` with a margin.
SNAPSHOT_LOG_BYTES, LEARNER_GRACE_SECONDS = 128 * MIB, 35
# Values are slices of this pool, which is much larger than a compression window. Each four characters encode three
# bytes, so an aligned slice is valid Base64.
POOL = base64.b64encode(random.Random(0).randbytes(48 * MB))


def record(number, version=0):
    """Returns a key and its value in Base64. Consecutive numbers are far apart in key order."""
    digest = int.from_bytes(hashlib.blake2b(b"%d" % number, digest_size=8).digest(), "big")
    length = SMALL_BYTES if number % LARGE_EVERY else LARGE_BYTES[digest % len(LARGE_BYTES)]
    start = (digest + version) % ((len(POOL) - MB) // 4) * 4
    return b"k/%016x" % digest, POOL[start:start + length // 3 * 4]


def parallel_sum(function, items, threads):
    pool = ThreadPoolExecutor(threads)
    try:
        return sum(pool.map(function, items))
    finally:
        # After SIGTERM, the cleanup must not wait for the remaining items.
        pool.shutdown(wait=False, cancel_futures=True)


def skip(reason):
    results.skip_all("the large store", reason)


def io_usage(pid):
    """Returns the bytes that a process and its reaped children have read: in read calls, and from the disk."""
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return Counter(read=int(fields["rchar"]), disk=int(fields["read_bytes"]))


def drop_page_cache(directory):
    """Evicts the files under a directory, and leaves the rest of the machine's cache alone."""
    for parent, _, names in os.walk(directory):
        for name in names:
            # A running node may delete the file.
            with suppress(FileNotFoundError), open(Path(parent, name), "rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cgroup_parent():
    """Returns the directory in which to create memory cgroups, and the name of their limit file."""
    groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in groups:
        own = Path("/sys/fs/cgroup/memory" + groups["memory"])
        # A container may have its own group mounted at the root.
        return own if own.exists() else Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"
    # In version 2, a group that has processes cannot limit its children, so the new groups are siblings.
    return Path("/sys/fs/cgroup" + os.path.dirname(groups.get("", "/"))), "memory.max"


class Cgroup:
    """A memory limit that includes the page cache, for one process at a time."""

    def __init__(self, memory, cleanup):
        parent, limit_file = cgroup_parent()
        self.path, self.process = Path(tempfile.mkdtemp(prefix="kvorum-size-", dir=parent)), None
        cleanup.callback(self.path.rmdir)
        cleanup.callback(self.kill)
        self.set(limit_file, memory)
        for swap_file in ("memory.swappiness", "memory.swap.max"):
            with suppress(FileNotFoundError):
                self.set(swap_file, 0)
        if self.spawn(["/bin/sh", "-c", ":"]).wait():
            raise PermissionError(f"cannot move a process to {self.path}")

    def set(self, name, value):
        with (self.path / name).open("r+") as file:
            file.write(str(value))

    def spawn(self, command, **streams):
        """Joins the group before it executes the command, because a node sizes its caches when it starts."""
        join = ["/bin/sh", "-c", 'echo $$ >"$0" && exec "$@"', self.path / "cgroup.procs"]
        self.process = subprocess.Popen([*join, *command], env={}, **streams)
        return self.process

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class LimitedNode(Node):
    """A node in a memory cgroup, with the default log retention."""

    def __init__(self, node_id, binary, work, cgroup, timeout):
        super().__init__(binary, work / f"node{node_id}", work / f"node{node_id}.log", node_id, timeout=timeout)
        self.cgroup = cgroup
        self.options = {"max-txn-ops": BATCH_KEYS, "request-timeout": "2m", "snapshot-rate-bytes-per-second": 0}

    def launch(self, command, **streams):
        return self.cgroup.spawn(command, **streams)

    def delete(self):
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def metric(self, name):
        return sum(self.series(name))

    def usage(self):
        """Returns the CPU seconds and the reads of the current process, if any."""
        if not (process := self.process) or process.poll() is not None:
            return Counter()
        user, system = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return io_usage(process.pid) + Counter(cpu=(int(user) + int(system)) / os.sysconf("SC_CLK_TCK"))

    def settle(self):
        """Waits for RocksDB's compactions, whose reads would count against the next step."""
        def is_idle():
            before = self.usage()
            time.sleep(3)
            return (self.usage() - before)["read"] < 256 * KIB

        self.until("compaction ends", is_idle)


class Benchmark:
    """The steps, and the store that each leaves to the next. A step returns the last column of its row."""

    def __init__(self, binary, size, work, cgroups):
        self.binary, self.size, self.work, self.tool_cgroup = binary, size, work, cgroups[0]
        self.leader, self.member = (LimitedNode(n, binary, work, cgroups[n], 300 + 120 * size / GB) for n in (1, 2))
        self.backup_file, self.random = work / "store.backup", random.Random(0)
        self.keys, self.state_bytes, self.batches = 0, 0, []
        self.cost, self.failures = Counter(), []

    def check(self, condition, failure):
        if not condition:
            self.failures.append(failure)

    def check_bytes(self, subject, actual, limit):
        self.check(0 < actual <= limit, f"{subject} {actual:,.0f} bytes, expected at most {limit:,.0f} and not 0")

    def usage(self):
        """Returns the clock, and the totals of all processes so far, including those that have exited."""
        times = os.times()
        exited = io_usage("self") + Counter(cpu=times.children_user + times.children_system)
        return exited + self.leader.usage() + self.member.usage() + Counter(wall=time.monotonic())

    @contextmanager
    def measure(self):
        """Sets `cost` to that of the enclosed part of a step, which starts with a cold page cache."""
        drop_page_cache(self.work)
        before = self.usage()
        yield
        self.cost = self.usage() - before

    def throughput(self, size):
        return f"{size / MB:,.0f} MB at {size / MB / self.cost['wall']:,.0f} MB/s"

    def write_batch(self, first):
        records = [record(number) for number in range(first, first + BATCH_KEYS)]
        puts = b",".join(b'{"put":{"key":"%b","value_base64":"%b"}}' % pair for pair in records)
        self.leader.fetch("POST", "/v1/txn", b'{"then":[%b]}' % puts)
        size = sum(len(key) + len(value) // 4 * 3 for key, value in records)
        self.batches.append((self.leader.status()["applied_index"], size))
        return size

    def write(self, size):
        """Adds about `size` bytes of keys and values, and returns the exact amount."""
        firsts = range(self.keys, self.keys + round(size / GB * KEYS_PER_GB), BATCH_KEYS)
        self.keys += len(firsts) * BATCH_KEYS
        return parallel_sum(self.write_batch, firsts, LOADERS)

    def load(self):
        self.leader.start()
        self.leader.fetch("POST", "/init", b"[]")
        self.leader.until("it is ready", lambda: self.leader.answers("/ready"))
        with self.measure():
            written = self.write(self.size)
        return f"{self.keys:,} keys, {self.throughput(written)}"

    def restart(self):
        state_hash = self.leader.status()["state_hash"]
        self.leader.kill()
        with self.measure():
            self.leader.start()
            self.leader.until("it is ready", lambda: self.leader.answers("/ready"))
        self.check(self.leader.status()["state_hash"] == state_hash, "the state hash has changed")
        return f"{self.leader.metric('state_bytes') / MB:,.0f} MB of state"

    def sample(self, remainder):
        """Returns key numbers with a remainder, of which 0 has the large values. Few of them share a block."""
        numbers = range(remainder, self.keys, LARGE_EVERY)
        return self.random.sample(numbers, min(MAX_REQUESTS, len(numbers) // 20))

    def request_all(self, method, numbers, version):
        """Puts a version of each key, or gets and checks it, with concurrent clients."""
        def run_client(first):
            mismatches = 0
            with closing(self.leader.connect()) as connection:
                for number in numbers[first::CLIENTS]:
                    key, encoded = record(number, version)
                    path, value = f"/v1/kv/{key.decode()}", base64.b64decode(encoded)
                    if method == "PUT":
                        self.leader.fetch(method, path, value, connection)
                    elif self.leader.fetch(method, path, None, connection) != value:
                        mismatches += 1
            return mismatches

        mismatches = parallel_sum(run_client, range(CLIENTS), CLIENTS)
        self.check(not mismatches, f"{mismatches} of {len(numbers)} values are wrong")

    def measure_requests(self, method, numbers, version=0):
        self.leader.settle()
        with self.measure():
            self.request_all(method, numbers, version)
        count = len(numbers)
        return f"{count:,} at {count / self.cost['wall']:,.0f}/s, {self.cost['read'] / count / KIB:.1f} KiB read each"

    def cold_small_gets(self):
        numbers = self.sample(1)
        details = self.measure_requests("GET", numbers)
        self.check_bytes("the average get read", self.cost["read"] / len(numbers), 32 * KIB - 1)
        return details

    def cold_large_gets(self):
        return self.measure_requests("GET", self.sample(0))

    def cold_overwrites(self):
        numbers = self.sample(2)
        details = self.measure_requests("PUT", numbers, version=1)
        self.request_all("GET", numbers, version=1)
        return details

    def sent_bytes(self):
        return self.leader.metric("peer_sent_bytes_total")

    def start_member(self):
        self.member.start(f"--join={self.leader.address}", "--join-as=learner")

    def await_member(self):
        """Waits until the member has applied the leader's log, and compares their state hashes."""
        leader = self.leader.status()
        index = leader["applied_index"]
        self.member.until("it catches up", lambda: (self.member.status()["applied_index"] or 0) >= index)
        self.check(self.member.status()["state_hash"] == leader["state_hash"], "the state hashes differ")

    def new_member(self):
        self.leader.settle()
        state = self.leader.metric("state_bytes")
        with self.measure():
            self.start_member()
            self.member.until("it has a third of the store", lambda: self.sent_bytes() >= self.size / 3)
            self.member.kill()
            killed_at = self.sent_bytes()
            self.start_member()
            self.await_member()
        sent = self.sent_bytes()
        self.check_bytes("the leader sent", sent, 1.15 * state + 100 * MB)
        return f"sent {self.throughput(sent)}, {sent / state:.2f} × state; killed at {killed_at / MB:,.0f} MB"

    def bytes_until_snapshot(self):
        """Estimates the writes that make the leader's next snapshot due, erring on the high side."""
        snapshot = self.leader.status()["snapshot_index"] or 0
        return SNAPSHOT_LOG_BYTES - sum(size for index, size in self.batches if index > snapshot)

    def returning_member(self):
        # The leader purges its log only after a snapshot, so one must become due late in the member's absence.
        to_miss = 0.07 * self.size
        self.write((self.bytes_until_snapshot() - to_miss) % SNAPSHOT_LOG_BYTES)
        self.await_member()
        self.member.kill()
        last_index = self.leader.status()["applied_index"]
        missed = self.write(to_miss)
        # During the grace period, the leader keeps the log for a learner regardless of the retention limits.
        time.sleep(LEARNER_GRACE_SECONDS)
        has_snapshot = (self.leader.status()["snapshot_index"] or 0) > last_index
        sent_before = self.sent_bytes()
        with self.measure():
            self.start_member()
            self.await_member()
        sent = self.sent_bytes() - sent_before
        self.check(not self.member.metric("snapshots_installed_total"), "the member installed a snapshot")
        self.check_bytes("the leader sent", sent, 1.5 * missed)
        return (f"sent {self.throughput(sent)}, {sent / missed:.2f} × missed; "
                f"the leader built {'a' if has_snapshot else 'no'} snapshot meanwhile")

    def measure_command(self, *arguments):
        """Runs a command of the CLI, and returns its JSON output."""
        with self.measure():
            command = [self.binary, *arguments, "--json"]
            process = self.tool_cgroup.spawn(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            try:
                output, errors = process.communicate(timeout=10 * self.leader.timeout)
            finally:
                self.tool_cgroup.kill()
        assert process.returncode == 0, f"kvorum {arguments[0]} has exited with {process.returncode}: {errors}"
        return json.loads(output)

    def backup(self):
        self.member.delete()
        self.state_bytes = self.leader.metric("state_bytes")
        backup = self.measure_command("backup", "create", self.backup_file, "--endpoints", self.leader.address)
        self.check(backup["state_hash"] == self.leader.status()["state_hash"], "the backup has another state hash")
        return self.throughput(backup["bytes"])

    def restore(self, *flags):
        self.leader.delete()
        result = self.measure_command("restore", "--from", self.backup_file, "--data-dir", self.leader.data, *flags)
        self.check(result["keys"] == self.keys, f"restored {result['keys']} of {self.keys} keys")
        return f"{self.throughput(self.state_bytes)}, read {self.cost['read'] / self.state_bytes:.2f} × state"

    def restore_dry_run(self):
        details = self.restore("--dry-run")
        self.check_bytes("the dry run read", self.cost["read"], 4 * self.state_bytes)
        return details

    def run_step(self, step):
        """Prints a step's row, and returns its failures."""
        name, started, details = step.__name__.replace("_", " "), time.monotonic(), ""
        self.cost, self.failures = Counter(), []
        try:
            details = step()
        except Exception:
            logs = (f"{log.name}: {log.read_text(errors='replace')[-1000:]}" for log in self.work.glob("*.log"))
            self.failures.append(traceback.format_exc() + "".join(logs))
        result, cost = "FAILED" if self.failures else "ok", self.cost
        print(f"| {name} | {result} | {cost['wall']:.1f} | {cost['cpu']:.1f} | {cost['read'] / MB:,.0f} "
              f"| {cost['disk'] / MB:,.0f} | {details} |", flush=True)
        results.record(result, started, name)
        return [f"FAILED {name}: {failure}" for failure in self.failures]

    def run(self):
        """Prints the table and then the failures. Returns whether all steps passed."""
        print("| Step | Result | Wall s | CPU s | Read MB | Disk read MB | Details |")
        print("| --- | --- | ---: | ---: | ---: | ---: | --- |", flush=True)
        failures = []
        for step in (self.load, self.restart, self.cold_small_gets, self.cold_large_gets, self.cold_overwrites,
                     self.new_member, self.returning_member, self.backup, self.restore, self.restore_dry_run):
            failures += self.run_step(step)
        print("", *failures, sep="\n")
        return not failures


def require_disk(work, size):
    """Requires room for two copies of the store with their logs and snapshots, and for twice the disk reserve."""
    if subprocess.check_output(["stat", "-f", "-c", "%T", work], text=True).strip() == "tmpfs":
        skip(f"{work.parent} is in memory; set TMPDIR to a directory on a disk")
    needed, free = 3 * size + 5 * GB, shutil.disk_usage(work).free
    if free < needed:
        skip(f"{work.parent} has {free / GB:.1f} GB free, but needs {needed / GB:.1f}; set TMPDIR or reduce the size")


def handle_stop_signals(handler):
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, handler)


def main(binary, gigabytes="1"):
    size = round(float(gigabytes) * GB)
    memory = max(size // MEMORY_RATIO, MIN_MEMORY)
    handle_stop_signals(lambda number, _: sys.exit(128 + number))
    with ExitStack() as cleanup:
        work = Path(tempfile.mkdtemp(prefix="kvorum-size-", dir=os.environ.get("TMPDIR") or "/var/tmp"))
        cleanup.callback(shutil.rmtree, work)
        try:
            cgroups = [Cgroup(memory, cleanup) for _ in range(3)]
        except OSError as error:
            skip(f"this user cannot create a memory cgroup: {error}")
        # This runs first, so that no signal interrupts the cleanup.
        cleanup.callback(handle_stop_signals, signal.SIG_IGN)
        require_disk(work, size)
        print(f"A store of {size / GB:g} GB, {size / memory:.1f} times the {memory // MIB} MiB of each process.\n")
        sys.exit(not Benchmark(os.path.abspath(binary), size, work, cgroups).run())


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) in (2, 3) and not sys.argv[1].startswith("-") else sys.exit(__doc__)

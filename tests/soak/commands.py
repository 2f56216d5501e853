"""Runs the CLI's commands beside the soak test's load, at a low rate, and checks their results.

All keys are under /soak/, because `apply` and `undo` are not atomic for the keys of Kubernetes. A command may fail only
as the manual allows during a fault, and each of `CHECKS` must pass at least once. No check requires speed: `DEADLINE`
only ends a hang, and elapsed time only excuses a result, as when a lease may have expired.
"""

import asyncio
import base64
import bisect
import collections
import concurrent.futures
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import time
from pathlib import Path
from subprocess import PIPE

CHECKS = [
    "apply", "backup status", "elect", "export --dir", "get --wait", "lease list", "lock", "lock --grace",
    "lock --hold", "lock --limit", "put ?ttl", "status --wait", "top", "undo", "undo-plan", "watch -- COMMAND",
]
CONFIG = "/soak/config/"
# Every `apply` changes this file, so its mod revision is that of the last write.
VERSION = "version"
# Starts the prefixes that are used only once.
TRANSIENT = "/soak/ttl-"

# In seconds.
DEADLINE, REQUEST_TIMEOUT, KEY_TTL, KEY_WAIT, LOCK_TTL, GRACE, HOLD = 300, 10, 40, 20, 15, 5, 60
# Exit codes of the CLI, and of `JOB`.
NOT_FOUND, CONDITION_FAILED, UNAVAILABLE, LOCK_LOST, JOB_DONE = 3, 4, 5, 6, 42
# HTTP statuses. Zero stands for no response.
REJECTED, AMBIGUOUS = (408, 429, 503), (0, 504)

# Runs under a lock until its standard input is closed.
JOB = f'trap "echo terminated; exit" TERM; echo "$KVORUM_LOCK_KEY $KVORUM_LOCK_REVISION"; read -r _; exit {JOB_DONE}'
# Prints a JSON document as one line.
PRINT_INPUT = r"tr -d '\n'; echo"


def value_of(item):
    return item["value"].encode() if "value" in item else base64.b64decode(item["value_base64"])


def files_of(items):
    """Converts keys under `CONFIG` to a map from paths to contents."""
    return {item["key"].removeprefix(CONFIG): value_of(item) for item in items}


def differences(one, other):
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))


def edit(files):
    """Returns a copy with some files removed, changed and added. Names are never reused."""
    names = sorted(files.keys() - {VERSION})
    kept = random.sample(names, max(0, len(names) - 2))
    added = [f"dir-{random.randrange(4)}/{random.getrandbits(64):x}" for _ in range(20 - len(kept))]

    edited = {name: files[name] for name in kept}
    for name in [VERSION, *kept[:3], *added]:
        content = random.randbytes(random.randint(16, 500))
        edited[name] = random.choice([content, content.hex().encode()])
    return edited


async def attempts(description):
    """Paces a loop that waits for something, and fails it at the deadline."""
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(0.5)
    raise AssertionError(f"timed out waiting until {description}")


class Commands:
    """The commands' workload. `pick` returns a node that is probably running."""

    def __init__(self, binary, nodes, pick, work, out):
        self.binary, self.nodes, self.pick = binary, nodes, pick
        self.home = work / "cli"
        self.home.mkdir()
        self.watch_log = out / "watch.log"

        # Requests to a paused node must not take the threads that inject faults and take samples.
        self.threads = concurrent.futures.ThreadPoolExecutor(16)
        self.passed = collections.Counter(dict.fromkeys(CHECKS, 0))
        self.tolerated = collections.Counter()

        # The model of `CONFIG`: the revision of each write, and the files from then on.
        self.versions = [(0, {})]
        # Compactions must keep this revision.
        self.oldest_needed = 0
        self.watcher = None
        self.listings = collections.deque()
        self.listed_revision = 0

    # ---- processes and requests ----

    @contextlib.asynccontextmanager
    async def spawn(self, *arguments, stderr=PIPE):
        """Starts the CLI without the user's settings, and kills it if it outlives the block."""
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "KVORUM_ENDPOINTS": ",".join(node.address for node in random.sample(self.nodes, len(self.nodes))),
        }
        process = await asyncio.create_subprocess_exec(
            self.binary, *map(str, arguments),
            stdin=PIPE, stdout=PIPE, stderr=stderr, cwd=self.home, env=environment, limit=1 << 20,
        )
        process.name = " ".join(["kvorum", *map(str, arguments)])
        try:
            yield process
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    async def finish(self, process, *allowed):
        """Waits for one of the allowed exit codes. Returns it, and the rest of the output."""
        try:
            async with asyncio.timeout(2 * DEADLINE):
                output, errors = await asyncio.gather(process.stdout.read(), process.stderr.read())
        except TimeoutError:
            raise AssertionError(f"`{process.name}` hangs") from None

        code = await process.wait()
        assert code in allowed, f"`{process.name}` exited with {code}, not {allowed}: {errors} {output[:2000]}"
        if code not in (0, JOB_DONE, *allowed[:1]):
            self.tolerated[f"{process.name.split()[1]} exit {code}"] += 1
        return code, output

    async def cli(self, *arguments, allowed=(0, UNAVAILABLE)):
        """Runs a command. Returns its exit code and, after a success, its JSON output."""
        async with self.spawn(*arguments, "--json") as process:
            code, output = await self.finish(process, *allowed)
        return code, json.loads(output) if code == 0 and output else None

    async def repeat(self, *arguments, writes=False):
        """Repeats a command until the cluster is available. Returns its output, and whether it ran only once."""
        allowed = (0, UNAVAILABLE)
        is_first = True
        async for _ in attempts(f"`kvorum {arguments[0]}` succeeds"):
            code, output = await self.cli(*arguments, allowed=allowed)
            if code == 0:
                return output, is_first

            # A write with an unknown outcome can commit between the next attempt's preview and its write.
            is_first = False
            if writes:
                allowed = (0, UNAVAILABLE, CONDITION_FAILED)

    async def request(self, method, path, body=None, node=None, source="127.0.0.1"):
        """Sends one request. Returns the status, and the response if it is a success."""
        node = node or self.pick()

        def send():
            connection = http.client.HTTPConnection(node.address, timeout=REQUEST_TIMEOUT, source_address=(source, 0))
            with contextlib.closing(connection):
                return node.request(method, path, body, connection)

        try:
            status, content = await asyncio.get_running_loop().run_in_executor(self.threads, send)
        except (OSError, http.client.HTTPException):
            return 0, None
        if status in REJECTED + AMBIGUOUS:
            return status, None
        assert status in (200, 201), f"node {node.id}: {method} {path}: {status} {content[:500]}"
        return status, json.loads(content)

    async def call(self, method, path):
        """Repeats an idempotent request until it succeeds."""
        async for _ in attempts(f"{method} {path} succeeds"):
            _, response = await self.request(method, path)
            if response is not None:
                return response

    # ---- apply, export, undo and watch ----

    async def change_config(self):
        """Applies an edited directory, undoes every other edit, and waits for the watch."""
        self.oldest_needed, before = self.versions[-1]
        after = edit(before)
        source = self.home / "source"
        shutil.rmtree(source, ignore_errors=True)
        for name, content in after.items():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_bytes(content)

        output, ran_once = await self.repeat("apply", source, CONFIG, "--prune", "--yes", writes=True)
        revision = await self.check_write("apply", before, after)
        if ran_once:
            expected = (revision, len(differences(before, after)))
            assert (output["revision"], output["written"]) == expected, f"apply wrote {expected}, but printed {output}"
        await self.check_export(after)

        if before and self.passed["apply"] % 2 == 0:
            await self.check_undo_plan(revision, before, after)
            await self.repeat("undo", CONFIG, "--revision", revision, "--delete-created", "--yes", writes=True)
            await self.check_write("undo", after, before)
            await self.check_export(before)

        await self.check_watch()

    async def check_write(self, name, before, after):
        """Checks that a command has made all its changes at one revision, and returns that."""
        items = (await self.call("GET", f"/v1/kv?prefix={CONFIG}"))["items"]
        wrong = differences(files_of(items), after)
        assert not wrong, f"after {name}, these keys are wrong: {wrong}"

        revision = next(item["mod_revision"] for item in items if item["key"] == CONFIG + VERSION)
        items = (await self.call("GET", f"/v1/kv?prefix={CONFIG}&revision={max(1, revision - 1)}"))["items"]
        early = differences(files_of(items), before)
        assert not early, f"{name} wrote {early} before revision {revision}"

        items = (await self.call("GET", f"/v1/kv?prefix={CONFIG}&revision={revision}"))["items"]
        late = differences(files_of(items), after)
        assert not late, f"{name} wrote {late} after revision {revision}"

        self.versions.append((revision, after))
        self.passed[name] += 1
        return revision

    async def check_export(self, expected):
        """Exports over the previous export, so that files must also be replaced and pruned."""
        copy = self.home / "copy"
        await self.repeat("export", CONFIG, "--prefix", "--dir", copy, "--prune")
        found = {str(path.relative_to(copy)): path.read_bytes() for path in copy.rglob("*") if path.is_file()}
        wrong = differences(found, expected)
        assert not wrong, f"after export --dir, these files are wrong: {wrong}"
        self.passed["export --dir"] += 1

    async def check_undo_plan(self, revision, before, after):
        """Checks the plan without `delete_created`, which skips exactly the new keys."""
        plan = await self.call("GET", f"/v1/undo-plan?prefix={CONFIG}&since={revision - 1}&until={revision}")
        found = []
        for change in plan["changes"]:
            values = [value_of(change[side]) if side in change else None for side in ("before", "after")]
            found.append((change["key"], *values, change.get("skipped")))

        expected = [
            (CONFIG + name, before.get(name), after.get(name), None if name in before else "created")
            for name in differences(before, after)
        ]
        assert found == expected and "next" not in plan, f"the plan to undo revision {revision} is wrong: {plan}"
        self.passed["undo-plan"] += 1

    async def follow_watch(self):
        """Collects the input of each run of the watch's command."""
        async for line in self.watcher.stdout:
            self.listings.append(line)

    async def check_watch(self):
        """Waits until the watch's command has had the last write. Each of its inputs must match the model."""
        last_write = self.versions[-1][0]
        async for _ in attempts(f"the command of `kvorum watch` has run for revision {last_write}"):
            assert self.watcher.returncode is None, f"`kvorum watch` has exited; see {self.watch_log}"
            while self.listings:
                listing = json.loads(self.listings.popleft())
                revision = listing["revision"]
                assert revision >= self.listed_revision, f"watch listed {revision} after {self.listed_revision}"
                self.listed_revision = revision

                _, expected = self.versions[bisect.bisect(self.versions, revision, key=lambda it: it[0]) - 1]
                wrong = differences(files_of(listing["items"]), expected)
                assert not wrong, f"at revision {revision}, the command of watch got wrong keys: {wrong}"
                self.passed["watch -- COMMAND"] += 1

            if self.listed_revision >= last_write:
                return

    # ---- PUT ?ttl=, get --wait, lease list and top ----

    async def publish(self):
        """Writes an expiring key for which a client waits. Its prefix and source address are new to `top`."""
        key = f"{TRANSIENT}{random.getrandbits(64):x}/key"
        value = random.randbytes(16).hex()
        source = f"127.1.{random.randrange(256)}.{random.randrange(1, 255)}"

        started = time.monotonic()
        async with self.spawn("get", key, "--wait", f"{KEY_WAIT}s", "--json") as waiter:
            await asyncio.sleep(1)
            status, written = await self.request("PUT", f"/v1/kv/{key}?ttl={KEY_TTL}", value.encode(), source=source)
            was_in_time = written and time.monotonic() - started < KEY_WAIT
            code, output = await self.finish(waiter, 0, NOT_FOUND, UNAVAILABLE)

        if code == NOT_FOUND:
            may_have_expired = time.monotonic() - started >= KEY_TTL
            assert may_have_expired or not was_in_time, f"get --wait has missed {key}"
        elif code == 0:
            assert status not in REJECTED, f"{key} exists, although its write was rejected with {status}"
            found = json.loads(output)
            assert found["value"] == value, f"get --wait printed {found} instead of {value}"
            assert not written or found["mod_revision"] == written["revision"], f"{found} is not from {written}"
            self.passed["get --wait"] += 1

        if not written:
            self.tolerated[f"put status {status}"] += 1
            return
        assert status == 201 and written["lease"], f"the write of the new key {key} returned {status} {written}"
        self.passed["put ?ttl"] += 1
        await self.check_lease_list(written["lease"], key, started)

    async def check_lease_list(self, lease, key, started):
        listing, _ = await self.repeat("lease", "list")
        details = {detail["id"]: detail for detail in listing["details"]}
        assert sorted(details) == sorted(listing["leases"]), f"lease list has other IDs than details: {listing}"
        if time.monotonic() - started >= KEY_TTL:
            return

        assert lease in details, f"lease list lacks the lease {lease} of {key}: {listing}"
        found = details[lease]
        assert (found["granted_ttl"], found.get("first_key")) == (KEY_TTL, {"key": key}), f"{key} has the lease {found}"
        assert 0 <= found["ttl"] <= 2 * KEY_TTL, f"{key} has the lease {found}"
        self.passed["lease list"] += 1

    async def top(self, by):
        """Returns the rows by name, or `None` if a node is missing."""
        report, _ = await self.repeat("top", "--by", by, "--limit", 10_000)
        if len(report["node_ids"]) < len(self.nodes):
            assert report["missing_endpoints"], f"top omits a node without naming it: {report}"
            return None
        return {row[by]: row for row in report["rows"]}

    async def check_top(self):
        """Checks that a write counts only once, although a follower forwards it and all nodes apply it."""
        rows = await self.top("prefix") or {}
        writes = {name: row["writes"] for name, row in rows.items() if name.startswith(TRANSIENT)}
        assert all(count <= 1 for count in writes.values()), f"top counts more than one write for a prefix: {writes}"

        # A restart or a stall can empty the last minute, so missing rows are only no success.
        if any(writes.values()) and "/registry/pods/" in rows:
            self.passed["top"] += 1

    async def check_idle_top(self, watches):
        """Waits until `top` has forgotten the clients that have left, and counts only the open watches."""
        async for _ in attempts(f"top shows {watches} watches, one address, and no prefix {TRANSIENT}*"):
            prefixes = await self.top("prefix")
            if prefixes and not any(name.startswith(TRANSIENT) for name in prefixes):
                addresses = await self.top("address") or {}
                if {name: row["watches"] for name, row in addresses.items()} == {"127.0.0.1": watches}:
                    return
            await asyncio.sleep(3)

    # ---- lock and elect ----

    @contextlib.asynccontextmanager
    async def acquire(self, command, name, *options, limit=1):
        """Runs `JOB` under a lock. Yields the process and its key, or no key if it has failed or lost the lock.

        A client holds the lock for as long as its key exists. So if the key of every running job is among the first
        `limit` in the queue, there are never more holders, however late a starved client notices its loss.
        """
        async with self.spawn(command, name, f"--ttl={LOCK_TTL}s", *options, "--", "sh", "-c", JOB) as process:
            try:
                line = await asyncio.wait_for(process.stdout.readline(), 2 * DEADLINE)
            except TimeoutError:
                raise AssertionError(f"`{process.name}` never gets its turn") from None

            queue = {}
            key, _, token = line.decode().partition(" ")
            if token:
                items = (await self.call("GET", f"/v1/kv?prefix={name}/&keys_only=true"))["items"]
                queue = {item["key"]: item["create_revision"] for item in items}
            if key not in queue:
                await self.finish(process, UNAVAILABLE, LOCK_LOST)
                self.tolerated[f"{command} not held"] += 1
                yield process, None
                return

            # A hold has the create revision of its owner.
            ahead = {revision for revision in queue.values() if revision < queue[key]}
            assert len(ahead) < limit, f"{key} runs its command out of turn, with a limit of {limit}: {queue}"
            assert int(token) == queue[key], f"{key} has the fencing token {token}, but the queue is {queue}"
            yield process, key

    async def release(self, process):
        """Ends the job, and returns whether it has held the lock until then."""
        process.stdin.close()
        code, _ = await self.finish(process, JOB_DONE, LOCK_LOST)
        return code == JOB_DONE

    async def contend(self, check, command, name, *options, limit=1):
        async with self.acquire(command, name, *options, limit=limit) as (process, key):
            if key:
                await asyncio.sleep(random.uniform(2, 8))
                is_done = await self.release(process)
                self.passed[check] += is_done

    async def check_hold(self):
        """Checks that a hold outlasts its process, and ends it by deleting its key."""
        name = "/soak/hold"
        started = time.monotonic()
        async with self.acquire("lock", name, f"--hold={HOLD}s") as (process, key):
            if not key:
                return
            is_done = await self.release(process)

        if is_done:
            async with self.spawn("lock", name, "--wait=0s", "--", "true") as late:
                code, _ = await self.finish(late, CONDITION_FAILED, 0, UNAVAILABLE, LOCK_LOST)
            may_have_expired = time.monotonic() - started >= HOLD
            assert code != 0 or may_have_expired, f"another client got {name} during the hold of {key}"
            self.passed["lock --hold"] += code == CONDITION_FAILED
        await self.call("DELETE", f"/v1/kv/{key}.hold")

    async def check_grace(self):
        """Takes a lock away from its holder, whose job must get SIGTERM before SIGKILL."""
        started = time.monotonic()
        async with self.acquire("lock", "/soak/grace", f"--grace={GRACE}s") as (process, key):
            if not key:
                return
            await self.call("DELETE", f"/v1/kv/{key}")
            _, output = await self.finish(process, LOCK_LOST)

        was_warned = output == b"terminated\n"
        may_have_starved = time.monotonic() - started >= GRACE
        assert was_warned or may_have_starved, f"the command of {key} was killed without its grace period"
        self.passed["lock --grace"] += was_warned

    # ---- the soak test's interface ----

    async def run(self, end):
        """Runs the workload until the monotonic time `end`, and then completes its rounds."""

        async def every(seconds, action, *arguments, **options):
            while time.monotonic() < end:
                await action(*arguments, **options)
                await asyncio.sleep(seconds * random.uniform(0.5, 1.5))

        with self.watch_log.open("wb") as log:
            watch = self.spawn("watch", CONFIG, "--prefix", "--", "sh", "-c", PRINT_INPUT, stderr=log)
            async with watch as self.watcher, asyncio.TaskGroup() as group:
                group.create_task(self.follow_watch())
                rounds = [
                    every(8, self.change_config), every(4, self.publish), every(15, self.check_top),
                    every(15, self.check_hold), every(15, self.check_grace),
                ]
                # Each lock has more contenders than places.
                for _ in range(2):
                    rounds.append(every(1, self.contend, "lock", "lock", "/soak/lock"))
                    rounds.append(every(1, self.contend, "elect", "elect", "/soak/election", "me", f"--grace={GRACE}s"))
                for _ in range(4):
                    rounds.append(every(1, self.contend, "lock --limit", "lock", "/soak/pool", "--limit=2", limit=2))
                await asyncio.wait([group.create_task(it) for it in rounds])

                await self.check_watch()
                self.watcher.terminate()
                code = await asyncio.wait_for(self.watcher.wait(), DEADLINE)
                # The signal may reach the command's last run.
                assert code in (0, 128 + 15), f"`kvorum watch` exited with {code} after SIGTERM"

    async def await_voters(self, committed):
        """Waits as between two restarts. Every node must then have applied the revision `committed`."""
        await self.cli("status", "--wait", f"{DEADLINE}s", allowed=(0,))
        for node in self.nodes:
            # There is no retry, which would give the node time to catch up.
            _, status = await self.request("GET", "/v1/status", node=node)
            if status is None:
                self.tolerated["status unconfirmed"] += 1
                return
            assert status["revision"] >= committed, f"status --wait passed before revision {committed}: {status}"
        self.passed["status --wait"] += 1

    async def check_backup(self, revision):
        """Checks the verdict on an archive that has reached `revision`."""
        # A new leader may not have looked at the archive yet.
        async for _ in attempts("`kvorum backup status` exits with 0"):
            code, status = await self.cli("backup", "status", allowed=(0, 1, UNAVAILABLE))
            if code == 0 and any(window["to"]["revision"] >= revision for window in status["windows"]):
                break
        assert status["health"] == "healthy", f"backup status exited with 0, but printed {status}"
        self.passed["backup status"] += 1

    def expected_values(self):
        """Returns the keys that must remain once all leases have expired."""
        return {(CONFIG + name).encode(): content for name, content in self.versions[-1][1].items()}

    def check_coverage(self):
        missing = [name for name in CHECKS if not self.passed[name]]
        assert not missing, f"these commands never succeeded: {missing}"

    def sample(self):
        """Returns the resource use of `kvorum watch`, unless it has been stopped."""
        with contextlib.suppress(OSError, TypeError):
            if self.watcher and self.watcher.returncode is None:
                process = Path(f"/proc/{self.watcher.pid}")
                rss = re.search(r"^VmRSS:\s+(\d+) kB", (process / "status").read_text(), re.M)[1]
                return {"watch_rss_bytes": int(rss) * 1024, "watch_fds": len(os.listdir(process / "fd"))}
        return {"watch_rss_bytes": "", "watch_fds": ""}

    def summary(self):
        lines = [("commands", self.passed), ("tolerated", self.tolerated)]
        return "\n".join(
            f"{title}: " + (", ".join(f"{name} ({count})" for name, count in sorted(counts.items())) or "none")
            for title, counts in lines
        )

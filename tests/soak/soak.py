"""Drives the soak test: three nodes, an open-loop load, faults, checks and samples. Start it with run.sh.

The load resembles kube-apiserver's: compare-and-swap transactions on objects of 1 to 10 KB, node leases and expiring
events, with reads, paginated lists, watches, short-lived connections and a compaction every five minutes. The live data
stays the same size. The leader archives to a directory, with a base backup after each GiB of log or more.

Beside it, commands.py runs and checks the CLI at a low rate: apply, export, undo, a watch with a command, locks and
elections, expiring keys and top, `status --wait` after each fault, and `backup status` at the end.

One of FAULTS occurs every three minutes. Restarts hide leaks, so node 1 is only paused, and changes its role. The block
cache has only 32 MiB, so that it fills during the warm-up. In a run of less than 30 minutes, the intervals shrink.

Watchers must see every revision in order, and no node may exit or repair itself. At the end, the hashes must be equal,
and every node, every watcher's cache and a restore from the archive must match a model of the acknowledged writes.
"""

import argparse, asyncio, collections, contextlib, csv, http.client, itertools, os, random  # noqa: E401
import shutil, signal, socket, subprocess, sys, tempfile, time, traceback, types, zlib  # noqa: E401
from pathlib import Path

os.environ.update(GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="NONE", no_proxy="*")
import grpc
from commands import Commands
from report import report

sys.path.append(str(Path(__file__).resolve().parents[1]))
from lib.node import Node

PROTOS = Path(__file__).resolve().parents[2] / "crates/etcd-proto/proto"
sys.path += [str(PROTOS / name) for name in ("etcdserverpb", "mvccpb", "authpb", "")]
pb, rpc = grpc.protos_and_services("rpc.proto")

ALL, REGISTRY = b"/", b"/registry/"  # ALL includes the keys of commands.py.
# For each resource: its share of the writes, and its number of objects per write/s. Events expire instead.
RESOURCES = {"pods": (35, 12), "configmaps": (10, 4), "secrets": (5, 4), "leases": (30, 3), "events": (20, 0)}
PREFIXES = [REGISTRY + f"{name}/".encode() for name in RESOURCES]
FAULTS = ["kill", "term", "pause", "pause", "transfer", "transfer", "wipe"]
CHANNEL = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1),
           ("grpc.max_reconnect_backoff_ms", 1000), ("grpc.enable_retries", 0)]
ABSENT = (0, None)  # A key's state is its mod revision and the checksum of its value.
TIMEOUT, DEADLINE, SAMPLE_SECONDS = 10, 300, 10
HTTP_ERRORS = (OSError, http.client.HTTPException)


def state(kv):
    return (kv.mod_revision, zlib.crc32(kv.value)) if kv.mod_revision else ABSENT


def span(prefix):
    return {"key": prefix, "range_end": prefix[:-1] + b"0"}


async def until(description, attempt):
    """Retries an attempt until its result is true, and returns that."""
    deadline, error = time.monotonic() + DEADLINE, None
    while time.monotonic() < deadline:
        try:
            if result := await attempt():
                return result
        except (*HTTP_ERRORS, grpc.RpcError) as caught:
            error = caught
        await asyncio.sleep(0.2)
    raise AssertionError(f"timed out waiting until {description}; last error: {error}")


def is_free(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def disk_bytes(path):
    return subprocess.run(["du", "-sB1", path], capture_output=True, text=True).stdout.partition("\t")[0]


class Member(Node):
    """A node with a gRPC channel, whose requests do not block the event loop."""

    def __init__(self, id, name, ports):
        super().__init__(ARGS.binary, WORK / name, ARGS.out / f"{name}.log", id, next(ports), DEADLINE)
        self.grpc = f"127.0.0.1:{next(ports)}"
        self.channel = grpc.aio.insecure_channel(self.grpc, CHANNEL)
        self.kv, self.options, self.environment = rpc.KVStub(self.channel), {"grpc-addr": self.grpc}, os.environ

    def launch(self, command, **streams):
        CHILDREN.append(super().launch(command, **streams))
        return CHILDREN[-1]

    def connect(self):
        return http.client.HTTPConnection(self.address, timeout=TIMEOUT)

    async def send(self, path, body=None):
        """Posts a body, or else gets the path. Returns a true value, or raises one of `HTTP_ERRORS`."""
        return await asyncio.to_thread(self.fetch, "GET" if body is None else "POST", path, body) or True

    async def backup_status(self):
        return await asyncio.to_thread(self.call, "GET", "/v1/backup/status")

    async def metric(self, name):
        value, = await asyncio.to_thread(self.series, name)
        return value

    async def revision(self):
        return (await self.kv.Range(pb.RangeRequest(key=ALL), timeout=TIMEOUT)).header.revision

    def sample(self):
        values = {"pid": "", "rss_bytes": "", "fds": "", "threads": "", "disk_bytes": disk_bytes(self.data)}
        with contextlib.suppress(AttributeError, KeyError, OSError):  # The node may be down.
            status = self.process_status()
            fds = len(os.listdir(f"/proc/{status['Pid']}/fd"))
            values.update(pid=status["Pid"], rss_bytes=status["VmRSS"], fds=fds, threads=status["Threads"])
        return {f"node{self.id}_{name}": value for name, value in values.items()}


class Slot:
    """Models one object. It gets a new name after each deletion, so that state left behind per key adds up."""

    def __init__(self, resource):
        self.key = REGISTRY + f"{resource}/ns-{random.randrange(20)}/{random.getrandbits(64):x}".encode()
        self.resource, self.state, self.unknown, self.is_busy = resource, ABSENT, set(), False

    def observe(self, found):
        """Accepts the acknowledged state, or the result of a write with an unknown outcome."""
        if found != self.state:
            is_explained = found[1] in self.unknown and (found == ABSENT or found[0] > self.state[0])
            assert is_explained, f"{self.key} is {found} in the store, but {self.state} in the model"
            # The other unknown writes compare against the old revision, and can no longer succeed.
            self.state, self.unknown = found, set()
            if found == ABSENT:
                self.__init__(self.resource)


class Soak:
    def __init__(self):
        # These ports are below the ephemeral range, so no outgoing connection takes one during a restart.
        ports = (port for port in random.sample(range(10000, 20000), 1000) if is_free(port))
        self.nodes = [Member(id, f"node{id}", ports) for id in (1, 2, 3)]
        self.restored, self.scale = Member(1, "restored", ports), min(1, ARGS.minutes / 30)
        self.slots = {name: [Slot(name) for _ in range(n * ARGS.rate)] for name, (_, n) in RESOURCES.items()}
        self.latencies, self.history, self.watchers = {"write": [], "read": []}, {}, []
        self.fault, self.lease, self.compact_at = ("", ""), 0, 0
        self.commands = Commands(ARGS.binary, self.nodes, self.pick, WORK, ARGS.out)

    async def every(self, seconds, action):
        """Starts an action on a fixed schedule. Latency counts from when it was due, and includes failures."""
        async def attempt(due):
            try:
                await action()
            except grpc.RpcError as error:
                COUNTS[f"{action.__name__} {error.code().name}"] += 1
            self.latencies.get(action.__name__, []).append(time.monotonic() - due)
        async with asyncio.TaskGroup() as group:
            for nth in range(int(ARGS.minutes * 60 / seconds)):
                await asyncio.sleep((due := self.start + nth * seconds) - time.monotonic())
                group.create_task(attempt(due))

    def pick(self):
        connected = [node for node in self.nodes if node.channel.get_state(True) == grpc.ChannelConnectivity.READY]
        return random.choice(connected or self.nodes)

    def witness(self, revision, key, checksum):
        """Checks that the writer and all watchers agree on what happened at a revision."""
        first = self.history.setdefault(revision, (key, checksum))
        assert first == (key, checksum), f"revision {revision} is both {first} and {(key, checksum)}"
        self.history.pop(revision - 200_000, None)

    async def write(self):
        resource, = random.choices(list(RESOURCES), [share for share, _ in RESOURCES.values()])
        slot = Slot(resource) if resource == "events" else random.choice(self.slots[resource])
        if slot.is_busy or resource == "events" and not self.lease:
            return
        is_small, key, expected = resource in ("leases", "events"), slot.key, slot.state[0]
        value = random.randbytes(250 if is_small else random.randint(500, 5000)).hex().encode()
        put = {"key": key, "value": value, "lease": self.lease if resource == "events" else 0}
        checksum, operation = zlib.crc32(value), {"request_put": put}
        if expected and not is_small and random.random() < 0.15:
            checksum, operation = None, {"request_delete_range": {"key": key}}
        request = pb.TxnRequest(compare=[{"key": key, "target": "MOD", "mod_revision": expected}],
                                success=[operation], failure=[{"request_range": {"key": key}}])
        earlier, slot.unknown, slot.is_busy = slot.unknown, slot.unknown | {checksum}, True
        try:
            response = await self.pick().kv.Txn(request, timeout=TIMEOUT)
        finally:
            slot.is_busy = False
        if response.succeeded:
            COUNTS["writes"] += 1
            self.witness(response.header.revision, key, checksum)
            return slot.observe(ABSENT if checksum is None else (response.header.revision, checksum))
        found = next(map(state, response.responses[0].response_range.kvs), ABSENT)
        assert found[0] != expected, f"the compare of {key} failed at its current revision, {expected}"
        slot.unknown = earlier
        slot.observe(found)

    async def grant(self):
        request = pb.LeaseGrantRequest(TTL=max(10, int(60 * self.scale)))
        self.lease = (await rpc.LeaseStub(self.pick().channel).LeaseGrant(request, timeout=TIMEOUT)).ID

    async def read(self):
        get, count = {"key": random.choice(self.slots["pods"]).key}, {**span(PREFIXES[0]), "count_only": True}
        await self.pick().kv.Range(pb.RangeRequest(**count if random.random() < 0.05 else get), timeout=TIMEOUT)

    async def scan(self, node=None, prefix=None):
        """Lists a prefix in pages at one revision, each from any node unless one is given."""
        prefix = prefix or random.choice(PREFIXES)
        request, found = pb.RangeRequest(**span(prefix), limit=500), {}
        page = first = await (node or self.pick()).kv.Range(request, timeout=TIMEOUT)
        while found.update((kv.key, state(kv)) for kv in page.kvs) or page.more:
            request.key, request.revision = page.kvs[-1].key + b"\0", first.header.revision
            page = await (node or self.pick()).kv.Range(request, timeout=TIMEOUT)
        assert len(found) == first.count, f"a list of {prefix} has {len(found)} keys, but a count of {first.count}"
        return found

    async def watch(self, prefix, revision, node=None):
        """Maintains a cache of a prefix. Without a node, it moves to any after a fault, or after ten minutes."""
        self.watchers.append(watcher := types.SimpleNamespace(prefix=prefix, revision=revision, cache={}))

        async def requests():
            options = {"start_revision": watcher.revision + 1, "prev_kv": True, "progress_notify": True}
            yield pb.WatchRequest(create_request={**span(prefix), **options})
            while await asyncio.sleep(2, True):
                yield pb.WatchRequest(progress_request={})
        while await asyncio.sleep(0.2, True):
            stub, timeout = rpc.WatchStub((node or self.pick()).channel), None if node else 600 * self.scale
            with contextlib.suppress(grpc.RpcError):
                async for response in stub.Watch(requests(), timeout=timeout, metadata=[("hasleader", "true")]):
                    self.receive(watcher, response)

    def receive(self, watcher, response):
        name = f"the watcher of {watcher.prefix} at revision {watcher.revision}"
        assert not response.canceled, f"{name} was canceled: {response.cancel_reason or response.compact_revision}"
        for revision, (*events,) in itertools.groupby(response.events, lambda event: event.kv.mod_revision):
            is_next = revision == watcher.revision + 1 if watcher.prefix == ALL else revision > watcher.revision
            assert is_next, f"{name} received {revision} after {watcher.revision}"
            watcher.revision = revision
            for event in events:
                assert watcher.cache.pop(event.kv.key, ABSENT) == state(event.prev_kv), f"{name} got a wrong prev_kv"
                if event.type == event.PUT:
                    watcher.cache[event.kv.key] = state(event.kv)
            # Leases can expire together, and the watchers of one resource do not see the keys of the commands.
            key = next((event.kv.key for event in events if event.kv.key.startswith(REGISTRY)), events[0].kv.key)
            self.witness(revision, key, watcher.cache.get(key, ABSENT)[1])
        if not response.events and not response.created and response.header.revision > watcher.revision:
            assert watcher.prefix != ALL, f"{name} was notified of progress to {response.header.revision}"
            watcher.revision = response.header.revision

    async def churn(self):
        """Opens a connection with three watchers, cancels one, and abandons the others."""
        secrets = span(REGISTRY + b"secrets/")
        requests = [pb.WatchRequest(create_request={**secrets, "watch_id": id}) for id in (1, 2, 3)]
        async with grpc.aio.insecure_channel(self.pick().grpc, CHANNEL) as channel:
            stream = rpc.WatchStub(channel).Watch(iter([*requests, pb.WatchRequest(cancel_request={"watch_id": 1})]))
            await asyncio.sleep(random.uniform(0.1, 3))
            stream.cancel()

    async def compact(self):
        """Compacts up to the revision of the previous round, like kube-apiserver, but never past a watcher."""
        revision, self.compact_at = self.compact_at, min(watcher.revision for watcher in self.watchers)
        self.compact_at = min(self.compact_at, self.commands.oldest_needed)
        if revision > 1:
            await self.pick().kv.Compact(pb.CompactionRequest(revision=revision), timeout=TIMEOUT)
            COUNTS["compactions"] += 1

    async def healthy(self):
        for node in self.nodes:
            await until(f"node {node.id} is ready", lambda: node.send("/ready"))
            await until(f"node {node.id} is a voter", lambda: node.metric("raft_is_voter"))
            # An automatic repair would hide a divergence from the final comparison.
            for name in ("hash_mismatch", "last_repair_timestamp_seconds", "alarms"):
                assert not await node.metric(name), f"node {node.id} reports kvorum_{name}"

    async def inject_faults(self):
        choices, interval, one = random.Random(ARGS.seed), 180 * self.scale, self.nodes[0]
        kinds = (kind for _ in itertools.count() for kind in choices.sample(FAULTS, len(FAULTS)))
        for nth, kind in zip(range(1, round(ARGS.minutes * 60 / interval)), kinds):
            node = choices.choice(self.nodes if kind == "pause" else self.nodes[1:])
            hits_leader, seconds = choices.random() < 0.5, max(2, choices.uniform(3, 20) * self.scale)
            await asyncio.sleep(self.start + nth * interval - time.monotonic())
            if kind == "transfer" and not await one.metric("raft_is_leader"):
                node = one
            self.fault = (f"{kind} {node.id}", f"{time.monotonic() - self.start:.1f}")
            print(f"{self.fault[1]:>7} s: {self.fault[0]}", flush=True)
            if kind == "transfer" or hits_leader:
                await until(f"node {node.id} leads", lambda: one.send("/v1/leader/transfer", {"to": node.id}))
            if kind == "pause":
                node.process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(seconds)
                node.process.send_signal(signal.SIGCONT)
            elif kind != "transfer":
                await asyncio.to_thread(node.stop, signal.SIGTERM if kind == "term" else signal.SIGKILL)
                await asyncio.sleep(seconds)
                if kind == "wipe":
                    await asyncio.to_thread(shutil.rmtree, node.data)
                    for other in self.nodes:  # Early in a run, the log is still complete.
                        if other is not node and not await other.metric("raft_purged_index"):
                            await until("a snapshot is built", lambda: other.send("/v1/snapshot", {}))
                node.spawn()
            await self.commands.await_voters(max(watcher.revision for watcher in self.watchers))
            await self.healthy()
            COUNTS["snapshots installed"] += int(kind == "wipe" and await node.metric("snapshots_installed_total"))

    async def sample(self):
        for nth in range(1, int(ARGS.minutes * 60 / SAMPLE_SECONDS) + 1):
            await asyncio.sleep(self.start + nth * SAMPLE_SECONDS - time.monotonic())
            row = {"seconds": round(time.monotonic() - self.start), "fault": self.fault[0], "fault_at": self.fault[1]}
            self.fault = ("", "")
            for kind, values in self.latencies.items():
                row[f"{kind}_p99_ms"] = round(sorted(values)[len(values) * 99 // 100] * 1000, 1) if values else ""
                values.clear()
            for node in self.nodes:
                process = node.process  # Another thread may be stopping the node.
                assert not process or process.poll() is None or not node.process, f"node {node.id} exited by itself"
                row |= await asyncio.to_thread(node.sample)
            row |= self.commands.sample()
            row |= {"leader": "", "archive_bytes": await asyncio.to_thread(disk_bytes, WORK / "archive")}
            with contextlib.suppress(*HTTP_ERRORS):  # Node 1 may be paused.
                row["leader"] = int(await asyncio.wait_for(self.nodes[0].metric("raft_leader_id"), 1))
            with (ARGS.out / "samples.csv").open("a") as file:
                csv.writer(file, lineterminator="\n").writerows([row, row.values()] if nth == 1 else [row.values()])

    async def verify(self):
        async def has_no_leases():
            return not (await rpc.LeaseStub(one.channel).LeaseLeases(pb.LeaseLeasesRequest(), timeout=TIMEOUT)).leases

        async def is_delivered():
            ends = [window["to"]["revision"] for window in (await one.backup_status())["windows"]]
            return min(max(ends, default=0), *(watcher.revision for watcher in self.watchers)) >= revision
        one, slots = self.nodes[0], [slot for slots in self.slots.values() for slot in slots]
        assert COUNTS["writes"] > ARGS.rate * ARGS.minutes * 30, "fewer than half of the writes succeeded"
        await self.commands.check_idle_top(len(self.watchers))
        await until("all leases have expired", has_no_leases)
        store, revision = await self.scan(one, ALL), await one.revision()
        for slot in slots:
            slot.observe(store.get(slot.key, ABSENT))
        config = self.commands.expected_values()
        for key, value in config.items():
            assert store.get(key, ABSENT)[1] == zlib.crc32(value), f"{key} differs from the last apply or undo"
        extra = store.keys() - {slot.key for slot in slots} - config.keys()
        assert not extra, f"not in the model: {sorted(extra)[:5]}"
        assert [await self.scan(node, ALL) for node in self.nodes] == [store] * 3, "the nodes have different keys"
        request = pb.HashKVRequest(revision=revision)
        hashes = {(await rpc.MaintenanceStub(n.channel).HashKV(request, timeout=DEADLINE)).hash for n in self.nodes}
        assert len(hashes) == 1, f"the nodes' hashes differ at revision {revision}: {hashes}"
        await until(f"the archive and all watchers have reached revision {revision}", is_delivered)
        for watcher in self.watchers:
            expected = {key: value for key, value in store.items() if key.startswith(watcher.prefix)}
            assert watcher.cache == expected, f"the cache of the watcher of {watcher.prefix} differs from the store"
        await self.commands.check_backup(revision)
        self.commands.check_coverage()
        COUNTS["base backups"] = (await one.backup_status())["bases"]
        command = [ARGS.binary, "restore", "--from", WORK / "archive", "--data-dir", self.restored.data]
        CHILDREN.append(restore := subprocess.Popen(command, stdout=subprocess.DEVNULL))
        assert await asyncio.to_thread(restore.wait, 4 * DEADLINE) == 0, "the restore from the archive failed"
        self.restored.spawn()
        await until("the restored node is ready", lambda: self.restored.send("/ready"))
        assert await self.scan(self.restored, ALL) == store, "the restored keys differ from the store"
        await self.healthy()

    async def run(self):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        for node in self.nodes:
            node.options |= {"join": ",".join(node.address for node in self.nodes), "archive-url": WORK / "archive"}
            # The cache fills during the warm-up, so any later growth of the RSS is a leak.
            node.options["block-cache-bytes"] = "32MiB"
            node.spawn()
        await self.healthy()
        watched = [(ALL, node) for node in self.nodes] + [(prefix, None) for prefix in PREFIXES]
        revision, self.start = await self.nodes[0].revision(), time.monotonic()
        async with asyncio.TaskGroup() as group:
            watches = [group.create_task(self.watch(prefix, revision, node)) for prefix, node in watched]
            await asyncio.gather(self.sample(), self.inject_faults(), self.every(1 / ARGS.rate, self.write),
                                 self.every(5 / ARGS.rate, self.read), self.every(5, self.scan),
                                 self.every(3, self.grant), self.every(0.5, self.churn),
                                 self.every(300 * self.scale, self.compact),
                                 self.commands.run(self.start + ARGS.minutes * 60))
            await self.verify()
            for watch in watches:
                watch.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="run.sh", description="Run the soak test; see docs/design/testing.md.")
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--minutes", type=float, default=90, help="duration of the load, at least 1 (default: 90)")
    parser.add_argument("--rate", type=int, default=300, help="writes per second (default: 300)")
    parser.add_argument("--out", type=Path, default=time.strftime("target/soak/%Y%m%d-%H%M%S"), help="for the results")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="seed of the faults")
    ARGS = parser.parse_args()
    if not os.access(ARGS.binary, os.X_OK) or ARGS.minutes < 1 or ARGS.rate < 1 or (ARGS.out / "samples.csv").exists():
        parser.error("expected an executable, at least 1 minute and 1 write/s, and no samples.csv in --out")
    ARGS.out.mkdir(parents=True, exist_ok=True)
    WORK, CHILDREN, COUNTS, status = Path(tempfile.mkdtemp(prefix="kvorum-soak.")), [], collections.Counter(), 0
    print(f"seed {ARGS.seed}, data in {WORK}, results in {ARGS.out}", flush=True)
    try:
        with asyncio.Runner() as runner:  # The nodes' channels need the runner's event loop.
            soak = Soak()
            try:
                runner.run(soak.run())
            finally:
                print(soak.commands.summary())
    except (KeyboardInterrupt, asyncio.CancelledError):
        status = 130
    except Exception:
        traceback.print_exc()
        status = 1
    finally:
        for child in CHILDREN:
            child.kill()
            child.wait()
    print(", ".join(f"{name}: {count}" for name, count in sorted(COUNTS.items())))
    if (ARGS.out / "samples.csv").exists() and not report(ARGS.out) or status == 1:
        sys.exit(f"FAILED; the data is kept in {WORK}")
    shutil.rmtree(WORK)
    sys.exit(status or print("passed"))

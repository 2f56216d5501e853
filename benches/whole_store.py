#!/usr/bin/env python3
"""Measures the features that read or write a whole store, and large JSON bodies, on one node of each binary."""

import argparse
import base64
import json
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from lib.node import Node, free_ports  # noqa: E402
from measure import (  # noqa: E402
    Cost,
    Lab,
    Word,
    cpu_seconds,
    measure,
    median,
    print_header,
    print_row,
    program,
    wait_for,
)

PREFIX, TEAMS, KEYS_PER_REVISION = "/app/", 40, 128
# Below the limit of one request, because the teams differ in size.
MAX_DELETED_KEYS = 1_000_000
LARGE_PREFIX, LARGE_VALUES, LARGE_VALUE_BYTES = "large/", 10, 100_000
TIMEOUT_SECONDS = 1800


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def etcd_range(prefix: str) -> dict[str, Any]:
    """Returns the gateway's request for a prefix that ends in a slash."""
    return {"key": encode(prefix), "range_end": encode(prefix[:-1] + "0")}


def etcd_puts(items: dict[str, str]) -> dict[str, Any]:
    return {"success": [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in items.items()]}


class Data:
    """Keys in random order, and values that are JSON objects, so that they have many quotes to escape."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.words = [self.rng.randbytes(self.rng.randint(2, 6)).hex() for _ in range(3000)]
        self.fields = [f'"{name}": "{word}"' for name in self.words[:60] for word in self.words]

    def key(self, number: int) -> str:
        return f"{PREFIX}team-{self.rng.randrange(TEAMS)}/{self.rng.choice(self.words)}/{number:012x}"

    def value(self, fields: int) -> str:
        return "{" + ", ".join(self.rng.choices(self.fields, k=fields)) + "}"

    def large_items(self) -> dict[str, str]:
        values = (self.value(LARGE_VALUE_BYTES // 10)[:LARGE_VALUE_BYTES] for _ in range(LARGE_VALUES))
        return {f"{LARGE_PREFIX}{number}": value for number, value in enumerate(values)}

    def write_transactions(self, path: Path, keys: int) -> None:
        """Writes one request for the gateway per line, with values of about 100 to 900 bytes."""
        with path.open("w") as file:
            for first in range(0, keys, KEYS_PER_REVISION):
                numbers = range(first, min(first + KEYS_PER_REVISION, keys))
                items = {self.key(number): self.value(self.rng.randint(4, 40)) for number in numbers}
                print(json.dumps(etcd_puts(items)), file=file)


@dataclass
class Store:
    """A server of Kvorum or etcd."""

    name: str
    node: Node
    # Where it serves etcd's API. For Kvorum, that is a second port.
    gateway: Node

    def load(self, transactions: Path) -> None:
        with transactions.open("rb") as lines, closing(self.gateway.connect()) as connection:
            for line in lines:
                self.gateway.fetch("POST", "/v3/kv/txn", line, connection)

    def count(self) -> int:
        request = etcd_range(PREFIX) | {"count_only": True}
        return int(self.gateway.call("POST", "/v3/kv/range", request).get("count", 0))

    def settle(self) -> None:
        """Waits for flushes and compactions, which would count against the next row."""

        def is_idle() -> bool:
            before = cpu_seconds(self.node)
            time.sleep(0.2)
            return cpu_seconds(self.node) - before < 0.02

        self.node.until("it is idle", is_idle)


def start_kvorum(name: str, node: Node) -> Store:
    node.port, gateway_port = free_ports(2)
    gateway = Node(node.binary, node.data, node.log, port=gateway_port, timeout=TIMEOUT_SECONDS)
    node.timeout = TIMEOUT_SECONDS
    node.options = {"join": node.address, "grpc-addr": gateway.address, "request-timeout": "10m"}
    node.spawn()
    wait_for(node, "/ready")
    return Store(name, node, gateway)


def start_etcd(lab: Lab, binary: Path) -> Store:
    ports = free_ports(2)
    client, peer = (f"http://127.0.0.1:{port}" for port in ports)
    node = lab.other_server(ports[0], binary, "--data-dir=etcd", "--quota-backend-bytes=8000000000",
                            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
                            f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
                            f"--initial-cluster=default={peer}")
    node.timeout = TIMEOUT_SECONDS
    wait_for(node, "/health")
    return Store("etcd", node, node)


class Benchmark:
    """The work of the rows. Each method leaves the keys under `PREFIX` as it found them."""

    def __init__(self, lab: Lab, keys: int, large_items: dict[str, str], etcd: Store | None) -> None:
        self.lab, self.keys, self.large_items, self.etcd = lab, keys, large_items, etcd
        # Enough for a stable result, and few in a trial with a small store.
        self.repeats = max(1, min(100, keys // 2000))

    def cli(self, store: Store, *arguments: Word) -> Cost:
        with measure([store.node]) as cost:
            self.lab.run(store.node.binary, *arguments, f"--endpoints={store.node.address}", "--timeout=10m")
        return cost

    def etcdctl(self, store: Store) -> list[Word]:
        assert self.etcd
        binary = self.etcd.node.binary.with_name("etcdctl")
        return [binary, f"--endpoints={store.gateway.address}", f"--command-timeout={TIMEOUT_SECONDS}s"]

    def requests(self, store: Store, path: str, body: object = None, factor: int = 1) -> Cost:
        """Repeats a POST, or a GET if there is no body."""
        server = store.gateway if path.startswith("/v3/") else store.node
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        with closing(server.connect()) as connection, measure([store.node]) as cost:
            for _ in range(factor * self.repeats):
                server.fetch(method, path, content, connection)
        return cost

    def migrate(self, store: Store) -> Cost:
        """Compares etcd with a new node that has its snapshot. The server whose CPU time counts is etcd."""
        assert self.etcd
        binary, source = store.node.binary, f"--from={self.etcd.node.address}"
        node = self.lab.node(binary)
        snapshot = node.data.with_name("etcd.db")
        self.lab.run(binary, "migrate", source, "--save", snapshot)
        self.lab.run(binary, "restore", "--from", snapshot, "--data-dir", node.data, "--keep-revisions")
        target = start_kvorum(store.name, node)

        with measure([self.etcd.node]) as cost:
            self.lab.run(binary, "migrate", source, f"--to={target.gateway.address}", "--cutover", "--no-alarms")
        node.kill()
        shutil.rmtree(node.data.parent)
        return cost

    def last_keys(self, store: Store) -> Cost:
        request = etcd_range(PREFIX) | {"sort_order": "DESCEND", "sort_target": "KEY", "limit": 10}
        with measure([store.node]) as cost:
            for _ in range(5):
                store.gateway.fetch("POST", "/v3/kv/range", request)
        return cost

    def snapshot(self, store: Store) -> Cost:
        with measure([store.node]) as cost:
            self.lab.run(*self.etcdctl(store), "snapshot", "save", "snapshot.db")
        (self.lab.work / "snapshot.db").unlink()
        return cost

    def watch(self, store: Store) -> Cost:
        """Reads every put of the load as an event, for which etcdctl prints three lines."""
        with measure([store.node]) as cost:
            watcher = self.lab.spawn(*self.etcdctl(store), "watch", "--prefix", PREFIX, "--rev=1",
                                     stdout=subprocess.PIPE, bufsize=0)
            lines = 0
            while lines < 3 * self.keys:
                assert watcher.stdout and (output := watcher.stdout.read(1 << 20)), "the watch has ended"
                lines += output.count(b"\n")
            watcher.kill()
            watcher.wait()
        return cost

    def puts(self) -> list[dict[str, Any]]:
        return [{"put": {"key": key, "value": value}} for key, value in self.large_items.items()]

    def batch(self, store: Store) -> Cost:
        return self.requests(store, "/v1/batch", {"operations": self.puts()})

    def txn(self, store: Store) -> Cost:
        return self.requests(store, "/v1/txn", {"then": self.puts()[:1]}, factor=5)

    def gateway_txn(self, store: Store) -> Cost:
        return self.requests(store, "/v3/kv/txn", etcd_puts(self.large_items))

    def listing(self, store: Store, path: str, body: object = None) -> Cost:
        store.gateway.fetch("POST", "/v3/kv/txn", etcd_puts(self.large_items))
        return self.requests(store, path, body, factor=2)

    def undo(self, store: Store) -> Cost:
        """Deletes all keys, in as few requests as their limit allows, and undoes that."""
        step = max(1, TEAMS * MAX_DELETED_KEYS // self.keys)
        starts = sorted(f"{PREFIX}team-{team}/" for team in range(TEAMS))[::step]
        revisions = []
        for start in reversed(starts):
            request = etcd_range(PREFIX) | {"key": encode(start)}
            revisions.append(int(store.gateway.call("POST", "/v3/kv/deleterange", request)["header"]["revision"]))
        store.settle()

        cost = self.cli(store, "undo", PREFIX, "--since", revisions[0] - 1, "--until", revisions[-1], "--yes")
        assert store.count() == self.keys, f"{store.name} has not restored all keys"
        return cost


@dataclass
class Row:
    run: Callable[[Benchmark, Store], Cost]
    # Whether etcd has the feature too.
    runs_on_etcd: bool = False
    # Whether the row cannot run without etcd or etcdctl.
    needs_etcd: bool = False


def cli_row(*arguments: Word) -> Row:
    return Row(lambda benchmark, store: benchmark.cli(store, *arguments))


def listing_row(path: str, body: object = None) -> Row:
    return Row(lambda benchmark, store: benchmark.listing(store, path, body), runs_on_etcd=path.startswith("/v3/"))


# The rows that write come last, so that the others see the same history whichever rows are selected.
ROWS = {
    "migrate": Row(Benchmark.migrate, needs_etcd=True),
    "diff": cli_row("diff", PREFIX, "--since", 1),
    "descending": Row(Benchmark.last_keys, runs_on_etcd=True),
    "scan-text": cli_row("scan", PREFIX),
    "scan-json": cli_row("scan", PREFIX, "-o", "json"),
    "scan-table": cli_row("scan", PREFIX, "-o", "table"),
    "snapshot": Row(Benchmark.snapshot, runs_on_etcd=True, needs_etcd=True),
    "watch": Row(Benchmark.watch, runs_on_etcd=True, needs_etcd=True),
    "undo": Row(Benchmark.undo),
    "body-batch": Row(Benchmark.batch),
    "body-txn": Row(Benchmark.txn),
    "body-gateway": Row(Benchmark.gateway_txn, runs_on_etcd=True),
    "listing-kv": listing_row(f"/v1/kv?prefix={LARGE_PREFIX}"),
    "listing-gateway": listing_row("/v3/kv/range", etcd_range(LARGE_PREFIX)),
}


def compare(name: str, benchmark: Benchmark, stores: list[Store], runs: int) -> None:
    """Runs a row on the stores in turn, and prints each one's median run."""
    costs: list[list[Cost]] = [[] for _ in stores]
    for _ in range(runs):
        for store, own in zip(stores, costs, strict=True):
            store.settle()
            own.append(ROWS[name].run(benchmark, store))

    medians = [median(own, lambda cost: cost.cpu) for own in costs]
    for store, cost in zip(stores, medians, strict=True):
        seconds = (cost.client, cost.server, cost.cpu, cost.wall)
        ratios = (cost.server / medians[0].server, cost.cpu / medians[0].cpu, cost.wall / medians[0].wall)
        print_row(name, store.name, *(f"{value:.3f}" for value in seconds), *(f"{value:.2f}" for value in ratios))


def named_binary(argument: str) -> tuple[str, Path]:
    name, _, path = argument.partition("=")
    if not (name and path):
        raise argparse.ArgumentTypeError(f"{argument} is not NAME=BINARY")
    return name, program(path)


def select_rows(argument: str) -> list[str]:
    starts = tuple(argument.split(","))
    for start in starts:
        if not any(name.startswith(start) for name in ROWS):
            raise argparse.ArgumentTypeError(f"no row starts with {start}")
    return [name for name in ROWS if name.startswith(starts)]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Rows: " + ", ".join(ROWS))
    parser.add_argument("binaries", nargs="+", type=named_binary, metavar="NAME=BINARY",
                        help="ratios are to the first one")
    parser.add_argument("--etcd", type=Path, metavar="DIR", help="the directory of etcd and etcdctl")
    parser.add_argument("--keys", type=int, default=200_000, help="number of keys (default: %(default)s)")
    parser.add_argument("--rows", type=select_rows, default=list(ROWS), metavar="START,...",
                        help="run only the rows whose names start with one of these")
    parser.add_argument("--runs", type=int, default=1, help="runs of each row (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if min(options.keys, options.runs) < 1:
        parser.error("--keys and --runs must be at least 1")
    return options


def main() -> None:
    options = parse_options()
    skipped = [name for name in options.rows if ROWS[name].needs_etcd and not options.etcd]
    if skipped:
        print(f"skipped without --etcd: {', '.join(skipped)}", file=sys.stderr)

    # The servers end first, or an interrupted load would be waited for.
    with ThreadPoolExecutor() as loaders, Lab() as lab:
        stores = [start_kvorum(name, lab.node(binary)) for name, binary in options.binaries]
        etcd = start_etcd(lab, program(options.etcd / "etcd")) if options.etcd else None
        with_etcd = [*stores, etcd] if etcd else stores

        data = Data(options.seed)
        benchmark = Benchmark(lab, options.keys, data.large_items(), etcd)
        transactions = lab.work / "transactions.jsonl"
        data.write_transactions(transactions, options.keys)
        list(loaders.map(lambda store: store.load(transactions), with_etcd))
        transactions.unlink()
        for store in with_etcd:
            store.settle()

        print_header(f"{options.keys:,} keys", "Store", "Client, s", "Server, s", "CPU, s", "Wall, s", "Server ratio",
                     "CPU ratio", "Wall ratio", labels=2)
        for name in options.rows:
            if name not in skipped:
                compare(name, benchmark, with_etcd if ROWS[name].runs_on_etcd else stores, options.runs)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Times `kvorum apply` and `kvorum watch -- COMMAND` on three nodes, beside `consul kv import` on three servers."""

import argparse
import base64
import json
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from lib.node import Node, free_ports  # noqa: E402
from measure import Cost, Lab, Word, measure, median, print_header, print_row, program, wait_for  # noqa: E402

NODES, FILE_BYTES, FILES_PER_DIRECTORY = 3, 512, 100
WATCHED_KEYS, WATCHED_WRITES, WRITE_INTERVAL_SECONDS = 100, 21, 0.2

Files = dict[str, bytes]


def make_files(rng: random.Random, count: int) -> Files:
    """Returns files of YAML. Their names depend only on their number."""

    def content() -> bytes:
        lines = (f"option-{line}: {rng.randbytes(10).hex()}\n" for line in range(FILE_BYTES // 30))
        return "".join(lines).encode()[:FILE_BYTES]

    return {f"service-{n // FILES_PER_DIRECTORY}/{n}.yaml": content() for n in range(count)}


def write_directory(directory: Path, files: Files) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


class Kvorum:
    """A cluster, in which each prefix comes from the directory of the same name."""

    def __init__(self, lab: Lab, binary: Path) -> None:
        self.lab, self.binary, self.nodes = lab, binary, lab.cluster(binary, NODES)
        self.endpoints = "--endpoints=" + ",".join(node.address for node in self.nodes)

    def run(self, *arguments: Word) -> Cost:
        with measure(self.nodes) as cost:
            self.lab.run(self.binary, *arguments, self.endpoints)
        return cost

    def revision(self) -> int:
        return self.nodes[0].call("GET", "/v1/kv?limit=1")["revision"]

    def apply(self, prefix: str, revisions: int) -> Cost:
        """Applies a directory, and checks how many revisions that takes."""
        before = self.revision()
        cost = self.run("apply", f"./{prefix}", prefix, "--prune", "--yes")
        assert self.revision() == before + revisions, f"apply to {prefix} did not take {revisions} revisions"
        return cost

    def load(self, prefix: str, files: Files) -> None:
        """Writes a directory and its keys, which may be too many for one `apply`."""
        write_directory(self.lab.work / prefix, files)
        lines = (json.dumps({"key": prefix + name, "value": content.decode()}) for name, content in files.items())
        (self.lab.work / "keys.jsonl").write_text("\n".join(lines) + "\n")
        self.run("import", "keys.jsonl")

    def command_delays(self, prefix: str, key: str) -> list[float]:
        """Returns the seconds from sending each write until the watcher's command has printed its first line."""
        command = ["sh", "-c", "echo started; cat >/dev/null"]
        watcher = self.lab.spawn(self.binary, "watch", self.endpoints, "--prefix", prefix, "--", *command,
                                 stdout=subprocess.PIPE)
        assert watcher.stdout and watcher.stdout.readline(), "the watcher has exited"

        delays = []
        for number in range(WATCHED_WRITES):
            # A write would otherwise wait for the end of the previous command.
            time.sleep(WRITE_INTERVAL_SECONDS)
            started = time.monotonic()
            self.nodes[number % NODES].fetch("PUT", f"/v1/kv/{prefix}{key}", b"%d" % number)
            assert watcher.stdout.readline(), "the watcher has exited"
            delays.append(time.monotonic() - started)
        return delays


class Consul:
    """Three servers that contact nothing but each other. Requests go to the leader."""

    def __init__(self, lab: Lab, binary: Path) -> None:
        self.lab, self.binary = lab, binary
        numbers = iter(free_ports(3 * NODES))
        ports = [{name: next(numbers) for name in ("http", "server", "serf_lan")} for _ in range(NODES)]
        self.nodes = [self.start(own, ports) for own in ports]

        for node in self.nodes:
            wait_for(node, "/v1/catalog/nodes?consistent")
        leader = self.nodes[0].call("GET", "/v1/status/leader")
        self.address = next(f"127.0.0.1:{own['http']}" for own in ports if leader.endswith(f":{own['server']}"))

    def start(self, ports: dict[str, int], members: Sequence[dict[str, int]]) -> Node:
        name = f"consul-{ports['http']}"
        config = {
            "node_name": name,
            "data_dir": name,
            "server": True,
            "bootstrap_expect": NODES,
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {**ports, "dns": -1, "serf_wan": -1},
            "retry_join": [f"127.0.0.1:{member['serf_lan']}" for member in members if member != ports],
            "retry_interval": "1s",
            "disable_update_check": True,
            # The timing that Consul recommends for production.
            "performance": {"raft_multiplier": 1},
        }
        (self.lab.work / f"{name}.json").write_text(json.dumps(config))
        return self.lab.other_server(ports["http"], self.binary, "agent", f"-config-file={name}.json")

    def import_files(self, prefix: str, files: Files) -> Cost:
        entries = [{"key": prefix + name, "value": base64.b64encode(data).decode()} for name, data in files.items()]
        (self.lab.work / "consul-export").write_text(json.dumps(entries))
        with measure(self.nodes) as cost:
            self.lab.run(self.binary, "kv", "import", f"-http-addr={self.address}", "@consul-export")
        return cost


def report(name: str, costs: Sequence[Cost], base: Sequence[Cost] = (), wanted: float | None = None) -> None:
    cost = median(costs, lambda cost: cost.wall)
    ratio = f"{cost.wall / median(base, lambda cost: cost.wall).wall:.2f}" if base else ""
    print_row(name, f"{cost.client:.3f}", f"{cost.server:.3f}", f"{cost.wall:.3f}", ratio, wanted or "")


def change_all(lab: Lab, kvorum: Kvorum, rng: random.Random, options: argparse.Namespace) -> None:
    """Rewrites every key in both stores in turn. The first round, which creates the keys, does not count."""
    with Lab() as consul_lab:
        consul = Consul(consul_lab, options.consul) if options.consul else None
        applies, imports = [], []
        for _ in range(1 + options.runs):
            files = make_files(rng, options.files)
            write_directory(lab.work / "app", files)
            applies.append(kvorum.apply("app/", revisions=1))
            if consul:
                imports.append(consul.import_files("app/", files))

    if imports:
        report("`consul kv import`, all changed", imports[1:])
    report("`apply`, all changed", applies[1:], imports[1:], 0.5 if imports else None)


def change_nothing(kvorum: Kvorum, rng: random.Random, options: argparse.Namespace) -> None:
    kvorum.load("large/", make_files(rng, 10 * options.files))
    exports, applies, large_applies = [], [], []
    for _ in range(options.runs):
        exports.append(kvorum.run("export", "--prefix", "app/"))
        applies.append(kvorum.apply("app/", revisions=0))
        large_applies.append(kvorum.apply("large/", revisions=0))

    report("`export`", exports)
    report("`apply`, nothing changed", applies, exports, 2)
    report("The same with ten times the keys", large_applies, applies, 12)


def watch(kvorum: Kvorum, rng: random.Random) -> None:
    files = make_files(rng, WATCHED_KEYS)
    kvorum.load("web/", files)
    delays = [1000 * delay for delay in kvorum.command_delays("web/", min(files))]
    print(f"\nFrom a write to the start of a watcher's command, with {WATCHED_KEYS} keys: "
          f"median {statistics.median(delays):.1f} ms, maximum {max(delays):.1f} ms (wanted: under 50).")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kvorum", type=program)
    parser.add_argument("--consul", type=program, metavar="PATH", help="Consul's binary")
    parser.add_argument("--files", type=int, default=10_000, help="number of files (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=3, help="runs of each row (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if min(options.files, options.runs) < 1:
        parser.error("--files and --runs must be at least 1")

    rng = random.Random(options.seed)
    with Lab() as lab:
        kvorum = Kvorum(lab, options.kvorum)
        print_header(f"{options.files:,} files", "Client CPU, s", "Server CPU, s", "Wall, s", "To the row above",
                     "Wanted, at most", labels=1)
        change_all(lab, kvorum, rng, options)
        change_nothing(kvorum, rng, options)
        watch(kvorum, rng)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Benchmarks three Kvorum nodes and three etcd nodes in turn, and prints a Markdown table.

Usage: benches/etcd-client/run.py KVORUM ETCD [ROUNDS] [WORKLOAD,...]

ROUNDS defaults to 3, and each takes about three minutes. Workloads are selected by substring, and all by default.
`million` selects those on five million keys, which take 20 minutes more and, for etcd, 18 GB of memory.
The client is built with Cargo and protoc, unless LOADGEN names its binary.
Needs an idle Linux machine, and the ports 19001 to 19003 and 19011 to 19013.
"""
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

SECONDS, WARMUP, KEYS = 4, 1, 100_000
PEERS = [f"127.0.0.1:{19001 + i}" for i in range(3)]
ENDPOINTS = [f"127.0.0.1:{19011 + i}" for i in range(3)]
# Name, clients and arguments. Large values come last, because they overwrite the first keys.
WORKLOADS = [
    ("Put", 256, f"--mode put --keys {KEYS}"),
    ("Put", 1, f"--mode put --keys {KEYS}"),
    ("Linearizable read", 256, f"--mode get --keys {KEYS}"),
    ("Linearizable read", 1, f"--mode get --keys {KEYS}"),
    ("Transactional create, 1 KiB", 64, "--mode create --value 1024"),
    ("Transactional update, 1 KiB", 64, "--mode update --value 1024"),
    ("Range read of 500 keys", 8, f"--mode page --keys {KEYS * 9 // 10}"),
    ("Events to 200 watchers", 16, "--mode watch --watchers 200"),
    ("Lease renewal", 256, "--mode renew"),
    ("Lock and unlock", 64, "--mode lock"),
    ("Fixed rate: update, 4 KiB", 64, "--mode update --value 4096 --rate 500"),
    ("Fixed rate: linearizable read", 64, f"--mode get --keys {KEYS} --rate 2000"),
    ("Fixed rate: lease renewal", 200, "--mode renew --rate 200"),
    ("Put, 64 KiB", 32, "--mode put --value 65536 --keys 2000"),
]
LARGE_KEYS, BATCH = 5_000_000, 128
# The load takes minutes, so it runs once, and all rounds of the other workloads share its keys.
LARGE_LOAD = (f"Load of 5 million keys, transactions of {BATCH}", 16, f"--load {LARGE_KEYS} --batch {BATCH}")
LARGE_WORKLOADS = [
    ("Linearizable read, 5 million keys", 256, f"--mode get --keys {LARGE_KEYS}"),
    ("Put, 5 million keys", 256, f"--mode put --keys {LARGE_KEYS}"),
]
# The time that both stores get for their background work after that load.
SETTLE_SECONDS = 30


def output_of(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def build_client():
    here = Path(__file__).resolve().parent
    target = here.parent.parent / "target/etcd-client"
    output_of("cargo", "build", "--release", "--locked", "--manifest-path", here / "Cargo.toml", "--target-dir", target)
    return target / "release/loadgen"


def node_flags(store, i):
    if store == "Kvorum":
        return f"serve --id {i + 1} --http-addr {PEERS[i]} --grpc-addr {ENDPOINTS[i]} --join {','.join(PEERS)}"
    members = ",".join(f"n{j}=http://{peer}" for j, peer in enumerate(PEERS))
    return (f"--name n{i} --listen-client-urls http://{ENDPOINTS[i]} --advertise-client-urls http://{ENDPOINTS[i]} "
            f"--listen-peer-urls http://{PEERS[i]} --initial-advertise-peer-urls http://{PEERS[i]} "
            f"--initial-cluster {members} --quota-backend-bytes 8000000000 --log-level error")


@contextlib.contextmanager
def cluster(store, binary):
    """Runs three empty nodes, and yields their processes. Prints the end of their log on a failure."""
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/log", "w") as log:
        nodes = []
        env = {name: value for name, value in os.environ.items() if not name.startswith(("KVORUM_", "ETCD_"))}
        try:
            for i in range(3):
                command = [binary, *node_flags(store, i).split(), "--data-dir", f"{directory}/{i}"]
                nodes.append(subprocess.Popen(command, stdout=log, stderr=log, env=env))
            yield nodes
        except Exception:
            print(Path(log.name).read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            for node in nodes:
                node.kill()
                node.wait()


def is_follower(endpoint):
    """Raises KeyError if the node knows no leader."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{endpoint}/v3/maintenance/status", b"{}", timeout=2) as response:
        status = json.load(response)
    return status["leader"] != status["header"]["member_id"]


def endpoints_leader_first():
    """Waits for a leader. A single client uses the first endpoint, which must have the same role in both stores."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, KeyError):
            return ",".join(sorted(ENDPOINTS, key=is_follower))
        time.sleep(0.1)
    raise TimeoutError("the cluster has no leader")


def memory_mib(nodes, field):
    statuses = (Path(f"/proc/{node.pid}/status").read_text() for node in nodes)
    return max(int(re.search(rf"{field}:\s+(\d+)", status)[1]) for status in statuses) / 1024


def cpu_seconds(nodes):
    stats = (Path(f"/proc/{node.pid}/stat").read_text().rsplit(")", 1)[1].split() for node in nodes)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def measure(client, nodes, arguments, count=None):
    """Returns the rate, p50 and p99 in ms, the servers' CPU per request in µs, and the number of errors.

    `count` is the number of requests of a workload that does not end after a fixed time.
    """
    command = f"--target grpc --endpoints {endpoints_leader_first()} --secs {SECONDS} --warmup {WARMUP} {arguments}"
    before = cpu_seconds(nodes)
    output = output_of(client, *command.split())
    cpu = cpu_seconds(nodes) - before
    print(output, end="", file=sys.stderr)
    requests = re.search(r"ops/s=(\d+) p50=(\d+) .*?p99=(\d+).*?errors=(\d+)", output)
    shown = re.search(r"events/s=(\d+) p50=(\d+) p99=(\d+)", output) or requests
    count = count or max(1, int(requests[1]) * (SECONDS + WARMUP))
    return int(shown[1]), int(shown[2]) / 1e3, int(shown[3]) / 1e3, cpu / count * 1e6, int(requests[4])


def report(workloads, samples, memory):
    print("| Per second | Clients | etcd | Kvorum | Ratio | p50 ms | p99 ms | Server CPU µs per request | Errors |")
    print("| --- " + "| ---: " * 8 + "|")
    for workload in workloads:
        runs = [samples[store, workload] for store in ("etcd", "Kvorum")]
        etcd, kvorum = ([statistics.median(column) for column in zip(*rounds)] for rounds in runs)
        pairs = " | ".join(f"{etcd[i]:,.{digits}f} / {kvorum[i]:,.{digits}f}" for i, digits in ((1, 2), (2, 1), (3, 0)))
        errors = " / ".join(str(sum(sample[-1] for sample in rounds)) for rounds in runs)
        print(f"| {workload[0]} | {workload[1]} | {etcd[0]:,.0f} | {kvorum[0]:,.0f} "
              f"| {kvorum[0] / max(1, etcd[0]):.2f} | {pairs} | {errors} |")
    print("\nPairs are etcd / Kvorum. Errors are totals. The load and its memory are single runs; the rest are medians.")
    for (store, keys), rounds in memory.items():
        empty, peak = map(statistics.median, zip(*rounds))
        print(f"The largest {store} node had {empty:.0f} MiB resident when empty, "
              f"and {peak:.0f} MiB at its peak with {keys:,} keys.")


def main(kvorum, etcd, rounds="3", selection=""):
    client = os.environ.get("LOADGEN") or build_client()
    parts = selection.lower().split(",")
    small = [it for it in WORKLOADS if any(part in it[0].lower() for part in parts)]
    large = LARGE_WORKLOADS if not selection or "million" in parts else []
    versions = [output_of(binary, "--version").splitlines()[0] for binary in (kvorum, etcd)]
    stores, samples, memory = [("Kvorum", kvorum), ("etcd", etcd)], {}, {}

    def run(store, nodes, workload, count=None):
        _, clients, arguments = workload
        sample = measure(client, nodes, f"--clients {clients} {arguments}", count)
        samples.setdefault((store, workload), []).append(sample)

    @contextlib.contextmanager
    def measured_cluster(store, binary, keys):
        with cluster(store, binary) as nodes:
            endpoints_leader_first()
            empty = memory_mib(nodes, "VmRSS")
            yield nodes
            memory.setdefault((store, keys), []).append((empty, memory_mib(nodes, "VmHWM")))

    for number in range(1, int(rounds) + 1) if small else []:
        for store, binary in stores:
            print(f"{store}, round {number} of {rounds}", file=sys.stderr)
            with measured_cluster(store, binary, KEYS) as nodes:
                measure(client, nodes, f"--clients 64 --load {KEYS}")
                for workload in small:
                    run(store, nodes, workload)
        stores.reverse()
    for store, binary in stores if large else []:
        print(f"{store}, {LARGE_KEYS:,} keys", file=sys.stderr)
        with measured_cluster(store, binary, LARGE_KEYS) as nodes:
            run(store, nodes, LARGE_LOAD, count=LARGE_KEYS / BATCH)
            time.sleep(SETTLE_SECONDS)
            for workload in large * int(rounds):
                run(store, nodes, workload)
    print(f"{time.strftime('%F')}; {'; '.join(versions)}; {os.cpu_count()} cores; {rounds} rounds of {SECONDS} s\n")
    report(small + ([LARGE_LOAD] if large else []) + large, samples, memory)


if __name__ == "__main__":
    if not 3 <= len(sys.argv) <= 5:
        sys.exit(__doc__)
    main(*sys.argv[1:])

#!/usr/bin/env python3
"""Benchmarks three Kvorum nodes and three etcd nodes in turn, and prints a Markdown table.

Usage: benches/etcd-client/run.py KVORUM ETCD [ROUNDS] [WORKLOAD,...]

ROUNDS defaults to 3, and each takes about four minutes. Workloads are selected by substring, and all on 100,000 keys
by default. `ordinary` selects the ordinary day, which is also a default. `million` selects the workloads on five
million keys, which take 20 minutes and, for etcd, 18 GB of memory.
The client is built with Cargo and protoc, unless LOADGEN names its binary.
Needs an idle Linux machine, and the ports 19001 to 19033. Fails if a request to Kvorum fails.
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
from collections import defaultdict
from pathlib import Path

SECONDS, WARMUP, KEYS = 4, 1, 100_000
# The first peer port of each store. Its client ports are ten higher.
PORTS = {"Kvorum": 19001, "etcd": 19021}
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

# The ordinary day begins with the store of a small Kubernetes cluster, at 100 times its speed: 16 MiB of objects, five
# writes per second, and a compaction every five minutes that keeps the history since the previous one.
OBJECTS, OBJECT_BYTES = 2000, 8192
CHURN = f"--clients 48 --mode churn --keys {OBJECTS} --value {OBJECT_BYTES} --rate 525"
CHURN_SECONDS, COMPACTION_SECONDS = 180, 3
# Name and arguments of the light loads that follow.
LIGHT_LOADS = [
    ("CPU when idle", None),
    ("CPU at 20 puts per second", f"--clients 3 --mode put --keys {OBJECTS} --rate 20"),
    ("CPU at 200 lease renewals per second", "--clients 200 --mode renew --rate 200"),
]
LIGHT_SECONDS, LIGHT_WARMUP = 20, 2


def output_of(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def build_client():
    here = Path(__file__).resolve().parent
    target = here.parent.parent / "target/etcd-client"
    output_of("cargo", "build", "--release", "--locked", "--manifest-path", here / "Cargo.toml", "--target-dir", target)
    return target / "release/loadgen"


def addresses(first_port):
    return [f"127.0.0.1:{first_port + i}" for i in range(3)]


def node_flags(store, i):
    peers, clients = addresses(PORTS[store]), addresses(PORTS[store] + 10)
    if store == "Kvorum":
        return f"serve --id {i + 1} --http-addr {peers[i]} --grpc-addr {clients[i]} --join {','.join(peers)}"
    members = ",".join(f"n{j}=http://{peer}" for j, peer in enumerate(peers))
    return (f"--name n{i} --listen-client-urls http://{clients[i]} --advertise-client-urls http://{clients[i]} "
            f"--listen-peer-urls http://{peers[i]} --initial-advertise-peer-urls http://{peers[i]} "
            f"--initial-cluster {members}")


@contextlib.contextmanager
def cluster(store, binary, flags=()):
    """Runs three empty nodes, and yields their processes. Prints the end of their log on a failure."""
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/log", "w") as log:
        nodes = []
        env = {name: value for name, value in os.environ.items() if not name.startswith(("KVORUM_", "ETCD_"))}
        try:
            for i in range(3):
                command = [binary, *node_flags(store, i).split(), "--data-dir", f"{directory}/{i}", *flags]
                nodes.append(subprocess.Popen(command, stdout=log, stderr=log, env=env))
            yield nodes
        except Exception:
            print(Path(log.name).read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            for node in nodes:
                node.kill()
                node.wait()


def call(endpoint, method, request, timeout=2):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{endpoint}/v3/{method}", json.dumps(request).encode(), timeout) as response:
        return json.load(response)


def is_follower(endpoint):
    """Raises KeyError if the node knows no leader."""
    status = call(endpoint, "maintenance/status", {})
    return status["leader"] != status["header"]["member_id"]


def endpoints_leader_first(store):
    """Waits for a leader. A single client uses the first endpoint, which must have the same role in both stores."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, KeyError):
            return sorted(addresses(PORTS[store] + 10), key=is_follower)
        time.sleep(0.1)
    raise TimeoutError(f"the {store} cluster has no leader")


def memory_mib(nodes, field):
    statuses = (Path(f"/proc/{node.pid}/status").read_text() for node in nodes)
    return max(int(re.search(rf"{field}:\s+(\d+)", status)[1]) for status in statuses) / 1024


def cpu_seconds(nodes):
    stats = (Path(f"/proc/{node.pid}/stat").read_text().rsplit(")", 1)[1].split() for node in nodes)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def start_client(client, store, arguments, seconds=SECONDS, warmup=WARMUP):
    endpoints = ",".join(endpoints_leader_first(store))
    command = f"--target grpc --endpoints {endpoints} --secs {seconds} --warmup {warmup} {arguments}"
    return subprocess.Popen([client, *command.split()], stdout=subprocess.PIPE, text=True)


def await_client(process):
    """Returns the requests per second, and then the rate, p50 and p99 in ms, and errors as they are reported."""
    output, _ = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    print(output, end="", file=sys.stderr)
    requests = re.search(r"ops/s=(\d+) p50=(\d+) .*?p99=(\d+).*?errors=(\d+)", output)
    shown = re.search(r"events/s=(\d+) p50=(\d+) p99=(\d+)", output) or requests
    return int(requests[1]), int(shown[1]), int(shown[2]) / 1e3, int(shown[3]) / 1e3, int(requests[4])


def measure(client, store, nodes, arguments, count=None):
    """Returns the rate, p50 and p99 in ms, the servers' CPU per request in µs, and the number of errors.

    `count` is the number of requests of a workload that does not end after a fixed time.
    """
    before = cpu_seconds(nodes)
    requests, rate, p50, p99, errors = await_client(start_client(client, store, arguments))
    cpu = cpu_seconds(nodes) - before
    count = count or max(1, requests * (SECONDS + WARMUP))
    return rate, p50, p99, cpu / count * 1e6, errors


def measure_churn(client, clusters):
    """Returns, by store, the largest node's median RSS in MiB during the last third, p50 in ms, and the errors."""
    for store in clusters:
        await_client(start_client(client, store, f"--clients 16 --load {OBJECTS} --value {OBJECT_BYTES}"))
    writers = {store: start_client(client, store, CHURN, CHURN_SECONDS, 0) for store in clusters}

    revisions, memory = {}, defaultdict(list)
    while all(writer.poll() is None for writer in writers.values()):
        for store, nodes in clusters.items():
            leader = endpoints_leader_first(store)[0]
            if store in revisions:
                call(leader, "kv/compaction", {"revision": revisions[store]}, timeout=60)
            revisions[store] = call(leader, "maintenance/status", {})["header"]["revision"]
            memory[store].append(memory_mib(nodes, "VmRSS"))
        time.sleep(COMPACTION_SECONDS)

    results = {}
    for store, writer in writers.items():
        _, _, p50, _, errors = await_client(writer)
        last_third = memory[store][len(memory[store]) * 2 // 3:]
        results[store] = (statistics.median(last_third), p50, errors)
    return results


def measure_light_load(client, clusters, arguments):
    """Returns, by store, the CPU time of all nodes in ms per second, p50 in ms, and the errors."""
    loaded = clusters if arguments else ()
    clients = {store: start_client(client, store, arguments, LIGHT_SECONDS + 1, LIGHT_WARMUP) for store in loaded}
    time.sleep(LIGHT_WARMUP)
    before = {store: cpu_seconds(nodes) for store, nodes in clusters.items()}
    time.sleep(LIGHT_SECONDS)
    used = {store: cpu_seconds(nodes) - before[store] for store, nodes in clusters.items()}

    results = {}
    for store in clusters:
        _, _, p50, _, errors = await_client(clients[store]) if arguments else (0, 0, 0, 0, 0)
        results[store] = (used[store] / LIGHT_SECONDS * 1e3, p50, errors)
    return results


def ordinary_day(client, stores, rounds):
    """Runs both clusters at once, which these loads allow. Returns the results of each row, one per round."""
    with contextlib.ExitStack() as stack:
        clusters = {store: stack.enter_context(cluster(store, binary)) for store, binary in stores}
        print("ordinary day: churn", file=sys.stderr)
        churn = measure_churn(client, clusters)
        time.sleep(SETTLE_SECONDS)

        # The leases remain, so the renewals come last.
        rows = {}
        for name, arguments in LIGHT_LOADS:
            print(f"ordinary day: {name}", file=sys.stderr)
            rows[f"{name}, ms per second"] = [measure_light_load(client, clusters, arguments) for _ in range(rounds)]
    return rows | {"Memory of a small store under churn, MiB": [churn]}


def report_ordinary_day(rows):
    print("\n| An ordinary day | etcd | Kvorum | Ratio | p50 ms | Errors |")
    print("| --- " + "| ---: " * 5 + "|")
    for name, rounds in rows.items():
        runs = [[results[store] for results in rounds] for store in ("etcd", "Kvorum")]
        etcd, kvorum = ([statistics.median(column) for column in zip(*samples)] for samples in runs)
        latencies = f"{etcd[1]:.2f} / {kvorum[1]:.2f}" if etcd[1] else ""
        errors = " / ".join(str(sum(sample[-1] for sample in samples)) for samples in runs)
        print(f"| {name} | {etcd[0]:,.0f} | {kvorum[0]:,.0f} | {kvorum[0] / etcd[0]:.2f} | {latencies} | {errors} |")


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
    has_ordinary_day = not selection or "ordinary" in parts
    large = LARGE_WORKLOADS if "million" in parts else []
    versions = [output_of(binary, "--version").splitlines()[0] for binary in (kvorum, etcd)]
    stores, samples, memory = [("Kvorum", kvorum), ("etcd", etcd)], {}, {}

    def run(store, nodes, workload, count=None):
        _, clients, arguments = workload
        sample = measure(client, store, nodes, f"--clients {clients} {arguments}", count)
        samples.setdefault((store, workload), []).append(sample)

    @contextlib.contextmanager
    def measured_cluster(store, binary, keys):
        # Five million keys exceed etcd's default quota.
        flags = ["--quota-backend-bytes", "8000000000"] if store == "etcd" and keys == LARGE_KEYS else []
        with cluster(store, binary, flags) as nodes:
            endpoints_leader_first(store)
            empty = memory_mib(nodes, "VmRSS")
            yield nodes
            memory.setdefault((store, keys), []).append((empty, memory_mib(nodes, "VmHWM")))

    for number in range(1, int(rounds) + 1) if small else []:
        for store, binary in stores:
            print(f"{store}, round {number} of {rounds}", file=sys.stderr)
            with measured_cluster(store, binary, KEYS) as nodes:
                measure(client, store, nodes, f"--clients 64 --load {KEYS}")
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
    day = ordinary_day(client, stores, int(rounds)) if has_ordinary_day else {}

    print(f"{time.strftime('%F')}; {'; '.join(versions)}; {os.cpu_count()} cores; {rounds} rounds of {SECONDS} s\n")
    if samples:
        report(small + ([LARGE_LOAD] if large else []) + large, samples, memory)
    if day:
        report_ordinary_day(day)

    errors = sum(sample[-1] for (store, _), runs in samples.items() if store == "Kvorum" for sample in runs)
    errors += sum(results["Kvorum"][-1] for runs in day.values() for results in runs)
    if errors:
        sys.exit(f"{errors} requests to Kvorum failed; see the client's output above")


if __name__ == "__main__":
    if not 3 <= len(sys.argv) <= 5:
        sys.exit(__doc__)
    main(*sys.argv[1:])

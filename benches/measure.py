"""What apply.py and whole_store.py share: servers on loopback ports, and the cost of the commands that use them."""

import ctypes
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from lib.node import Node, free_ports  # noqa: E402

Word = str | int | Path


class Lab(ExitStack):
    """A temporary directory, and the processes that work in it. They all end with it."""

    def __init__(self) -> None:
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        self.work = Path(self.enter_context(tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR", "/var/tmp"))))
        # Hides the user's saved logins and proxies, which would send requests to other servers.
        self.environment = {"PATH": os.defpath, "HOME": str(self.work)}

    def spawn(self, *command: Word, **streams: Any) -> subprocess.Popen[bytes]:
        """Starts a process without waiting for it."""
        words = [str(word) for word in command]
        process = subprocess.Popen(words, cwd=self.work, env=self.environment, stdin=subprocess.DEVNULL, **streams)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def run(self, *command: Word) -> None:
        """Runs a command and discards its output. Exits if it fails."""
        process = self.spawn(*command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        _, errors = process.communicate()
        if process.returncode:
            sys.exit(f"{command} exited with {process.returncode}: {errors.decode(errors='replace')[-1000:]}")

    def node(self, binary: Path, node_id: int = 1, port: int | None = None) -> Node:
        """Returns a server that has a directory of its own, and has not been started."""
        home = Path(tempfile.mkdtemp(dir=self.work))
        node = Node(binary, home / "data", home / "log", node_id, port)
        self.callback(node.kill)
        return node

    def other_server(self, port: int, *command: Word) -> Node:
        """Starts a server other than Kvorum's, which serves HTTP on `port`."""
        node = self.node(Path(str(command[0])), port=port)
        with node.log.open("ab") as log:
            node.process = self.spawn(*command, stdout=log, stderr=log)
        return node

    def cluster(self, binary: Path, size: int) -> list[Node]:
        """Starts a cluster with the default options, and waits until all of its nodes are ready."""
        nodes = [self.node(binary, number, port) for number, port in enumerate(free_ports(size), 1)]
        for node in nodes:
            node.spawn("--join", ",".join(member.address for member in nodes))
        for node in nodes:
            wait_for(node, "/ready")
        return nodes


def wait_for(node: Node, path: str) -> None:
    """Waits until a GET of `path` succeeds."""
    node.until(f"{path} succeeds", lambda: node.answers(path))


def program(path: str | Path) -> Path:
    """Checks an argument that names an executable, and makes it absolute."""
    if not (os.path.isfile(path) and os.access(path, os.X_OK)):
        sys.exit(f"{path} is not an executable file")
    return Path(path).absolute()


def cpu_seconds(server: Node) -> float:
    """Reads a server's CPU clock, which is much finer than the ticks in /proc."""
    assert server.process, "the server has been stopped"
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(server.process.pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def children_seconds() -> float:
    """Returns the CPU time of the commands that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class Cost:
    """Seconds of CPU time in the commands and in the servers, and seconds by the clock."""

    client: float = 0
    server: float = 0
    wall: float = 0

    @property
    def cpu(self) -> float:
        return self.client + self.server


@contextmanager
def measure(servers: Sequence[Node]) -> Iterator[Cost]:
    """Yields a cost that is that of the block once it has ended. This script's own CPU time does not count."""

    def now() -> tuple[float, float, float]:
        return children_seconds(), sum(map(cpu_seconds, servers)), time.monotonic()

    cost = Cost()
    before = now()
    yield cost
    cost.client, cost.server, cost.wall = (end - start for start, end in zip(before, now(), strict=True))


def median(costs: Sequence[Cost], key: Callable[[Cost], float]) -> Cost:
    return sorted(costs, key=key)[len(costs) // 2]


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*names: str, labels: int) -> None:
    """Starts a Markdown table, in which numbers follow the first `labels` columns."""
    print_row(*names)
    print_row(*["---"] * labels, *["---:"] * (len(names) - labels))

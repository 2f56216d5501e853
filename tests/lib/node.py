"""A Kvorum node for the Python scripts, which add what is specific to them in subclasses."""

import http.client, json, re, signal, socket, subprocess, time  # noqa: E401
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path


def free_ports(count):
    """Returns distinct loopback ports on which nothing listens."""
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class Node:
    """A server on a loopback port. It can be restarted, and then keeps its port and its data, and appends to its log.

    `options` maps the options of `kvorum serve` to their values, and `environment` is the node's whole environment.
    `timeout`, in seconds, only ends a wait or a request that hangs.
    """

    def __init__(self, binary, data, log, node_id=1, port=None, timeout=240):
        self.binary, self.data, self.log, self.id, self.timeout = binary, data, log, node_id, timeout
        self.options, self.environment, self.process = {}, {}, None
        if port:
            self.port = port

    @cached_property
    def port(self):
        """Chooses a port only when it is needed, because an outgoing connection might take it in the meantime."""
        return free_ports(1)[0]

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    def launch(self, command, **streams):
        """Creates the process. A subclass may confine it."""
        return subprocess.Popen(command, env=self.environment, **streams)

    def spawn(self, *flags):
        """Starts the node without waiting for it."""
        options = {"id": self.id, "data-dir": self.data, "http-addr": self.address, **self.options}
        command = [self.binary, "serve", *(f"--{name}={value}" for name, value in options.items()), *flags]
        with self.log.open("ab") as log:
            self.process = self.launch(command, stdout=log, stderr=log)

    def start(self, *flags):
        self.spawn(*flags)
        self.until("it listens", lambda: self.answers("/health"))

    def check_running(self):
        assert self.process.poll() is None, f"node {self.id} has exited with {self.process.returncode}"

    def stop(self, how):
        """Sends SIGTERM or SIGKILL to a node that must be running, and checks its exit code."""
        self.check_running()
        process, self.process = self.process, None
        process.send_signal(how)
        try:
            code = process.wait(self.timeout)
        finally:
            process.kill()
        assert code == (0 if how == signal.SIGTERM else -how), f"node {self.id} exited with {code} after {how.name}"

    def kill(self):
        """Ends the node, if it runs."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def until(self, description, condition):
        """Waits for a condition while the node runs."""
        deadline = time.monotonic() + self.timeout
        while not condition():
            self.check_running()
            assert time.monotonic() < deadline, f"node {self.id}: timed out waiting until {description}"
            time.sleep(0.05)

    def connect(self):
        return http.client.HTTPConnection(self.address, timeout=self.timeout)

    def request(self, method, path, body=None, connection=None):
        """Returns the status and the body of the response. A body that is not bytes is sent as JSON."""
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body)
        with ExitStack() as stack:
            connection = connection or stack.enter_context(closing(self.connect()))
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read()

    def try_call(self, method, path, body=None, connection=None):
        """Returns the status, which is 0 without a response, and the body as text. The node must be running."""
        self.check_running()
        try:
            status, content = self.request(method, path, body, connection)
            return status, content.decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)

    def answers(self, path):
        return self.try_call("GET", path)[0] == 200

    def fetch(self, method, path, body=None, connection=None):
        """Returns the body of a successful response, and raises `HTTPException` for any other."""
        status, content = self.request(method, path, body, connection)
        if not 200 <= status < 300:
            raise http.client.HTTPException(f"node {self.id}: {method} {path}: {status} {content[:300]}")
        return content

    def call(self, method, path, body=None, connection=None):
        """Like `fetch`, but parses the response as JSON."""
        return json.loads(self.fetch(method, path, body, connection))

    def status(self):
        return self.call("GET", "/v1/status")

    def series(self, name):
        """Returns the values of a metric's series."""
        samples = (line.split() for line in self.fetch("GET", "/metrics/prometheus").decode().splitlines() if line)
        return [float(sample[-1]) for sample in samples if sample[0].split("{")[0] == f"kvorum_{name}"]

    def process_status(self):
        """Returns the numbers in /proc/PID/status, with sizes in bytes."""
        fields = re.findall(r"^(\w+):\s+(\d+)( kB)?$", Path(f"/proc/{self.process.pid}/status").read_text(), re.M)
        return {name: int(value) * (1024 if unit else 1) for name, value, unit in fields}

#!/usr/bin/env python3
"""Checks the memory that client connections take, on every protocol, with and without TLS.

    tests/connection_memory.py KVORUM [--memory 2GiB] [ROW...]

Each row has two checks, each on a new node with default settings. ROW selects those whose name matches it, as a glob.

- `ROW.idle`: a connection or stream that has sent and received large messages keeps no more than its limit assumes.
- `ROW.limit`: clients fill a node with 256 MiB up to its own limit. Further clients get an error that says so, while
  probes and peers get in. All watchers then get the same large events. Those that read receive all of them, although
  the others never read. The node stays within its memory throughout.

The node takes its defaults from a replaced /proc/meminfo. That needs a mount namespace, and the script is skipped
without one. PART_RESULTS may name a file that receives one line per check: result, seconds, name.
"""

import argparse, asyncio, fnmatch, http.client, json, os, re, resource, signal, socket, ssl, struct  # noqa: E401
import subprocess, sys, tempfile, time, traceback  # noqa: E401
from pathlib import Path

sys.dont_write_bytecode = True
import worst_cases  # noqa: E402
from lib.node import free_ports  # noqa: E402
from lib.results import record  # noqa: E402
from worst_cases import KIB, MIB, SmallNode, b64, enter_mount_namespace, noise  # noqa: E402

# What the limits assume for an idle connection and an idle stream. See crates/config/src/host.rs.
MEMORY_PER_CONNECTION, MEMORY_PER_STREAM = 256 * KIB, 64 * KIB
# An idle connection may keep its buffers for this long.
RELEASE_SECONDS = 1
IDLE_CONNECTIONS, STREAMS_PER_CONNECTION, EXCESS_CONNECTIONS = 100, 200, 8
# The bytes of a request and of a listing. The many connections at the limit use less, to save time.
LARGE, MEDIUM = (1_000_000, 4_000_000), (500_000, 1_000_000)
STREAMED_BYTES, LISTED_VALUE_BYTES = 250_000, 20_000
# The sizes of the values. No small one follows, which might replace a buffer that the others have left behind.
EVENTS = [1_000_000, *[50_000, 60_000] * 5]
WATCHED = "watched/the-only-key"
NAMES_THE_LIMIT = re.compile("too.many|limit|overload", re.IGNORECASE)


class Refused(Exception):
    """The node has answered with an error, or closed the connection."""


FAILURES = (Refused, OSError, EOFError)


class NodeWithClients(SmallNode):
    """A single voter with default settings, an HTTP port and an etcd port."""

    def __init__(self, binary, work, has_tls, frees_at_once):
        super().__init__(binary, work)
        self.etcd_port = next(port for port in free_ports(2) if port != self.port)
        self.certs, self.contexts, self.clients = work / "certs" if has_tls else None, {}, []
        self.options = {"grpc-addr": f"127.0.0.1:{self.etcd_port}"}
        if frees_at_once:
            # The allocator returns freed memory at once, so that the RSS shows what is in use.
            self.environment = {"MALLOC_CONF": "dirty_decay_ms:0,muzzy_decay_ms:0"}

    def tls(self, protocol):
        if self.certs and protocol not in self.contexts:
            self.contexts[protocol] = ssl.create_default_context(cafile=self.certs / "ca.crt")
            self.contexts[protocol].set_alpn_protocols([protocol])
        return self.contexts.get(protocol)

    def connect(self, port=None):
        if self.certs:
            return http.client.HTTPSConnection("127.0.0.1", port or self.port, timeout=60, context=self.tls("http/1.1"))
        return http.client.HTTPConnection("127.0.0.1", port or self.port, timeout=60)

    def prepare(self):
        if self.certs:
            command = [self.binary, "cert", "--node=node=127.0.0.1", f"--out={self.certs}"]
            subprocess.run(command, check=True, capture_output=True)
            self.options |= {"cert-file": self.certs / "node.crt", "key-file": self.certs / "node.key"}
        self.bootstrap()
        self.fill((f"listed/{number}", noise(LISTED_VALUE_BYTES), 0) for number in range(200))
        self.fill([(WATCHED, "first", 0)])

    def write_events(self):
        connection = self.connect()
        for size in EVENTS:
            self.call("POST", "/v1/txn", {"then": [{"put": {"key": WATCHED, "value": noise(size)}}]}, connection)
        connection.close()

    def disconnect(self, clients):
        for client in clients:
            client.close()
        self.clients = [client for client in self.clients if client not in clients]

    async def settled_memory(self):
        """Returns the node's anonymous memory, once that has stopped falling."""
        previous = float("inf")
        while (current := self.memory()[1]) < previous - 256 * KIB:
            previous = current
            await asyncio.sleep(RELEASE_SECONDS)
        return current


class Stream:
    """A response, of which the client keeps only the ends, the size and the number of events."""

    def __init__(self, key=WATCHED):
        self.key, self.head, self.tail, self.size, self.events, self.end = key.encode(), b"", b"", 0, 0, None
        self.started = asyncio.Event()

    def feed(self, data):
        self.events += (self.tail[1 - len(self.key):] + data).count(self.key)
        self.head, self.tail = self.head or data[:300], (self.tail + data[-300:])[-300:]
        self.size += len(data)
        self.started.set()

    def finish(self, reason):
        self.end = self.end or reason
        self.started.set()


class Client:
    """One connection. A subclass has `compare` to send a value, `list` to receive values, and `start_watch`."""
    on_etcd_port, alpn, header_bytes, watch_count = True, "http/1.1", 120_000, 1

    def __init__(self, node):
        self.node, self.watches, self.tasks, self.writer = node, [], [], None
        node.clients.append(self)

    async def connect(self):
        # With the loopback's segment size, the kernel would buffer megabytes for a client that does not read.
        plain = socket.socket()
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * KIB)
        plain.connect(("127.0.0.1", self.node.etcd_port if self.on_etcd_port else self.node.port))
        tls = self.node.tls(self.alpn)
        self.reader, self.writer = await asyncio.open_connection(
            sock=plain, ssl=tls, server_hostname=tls and "127.0.0.1", limit=256 * KIB)

    async def use(self, sent, received, pads_watch=True):
        """Connects, sends and receives about so many bytes, and starts watches, with large headers if `pads_watch`."""
        await self.connect()
        # A small request comes first, because a client cannot read a rejection while it is sending.
        await self.list(1)
        padding = "h" * self.header_bytes if sent else ""
        if sent:
            await self.compare("v" * sent, padding)
        if received:
            size = await self.list(received // LISTED_VALUE_BYTES)
            assert size >= received, f"the listing has only {size} bytes"
        for _ in range(self.watch_count):
            watch = await self.start_watch(STREAMED_BYTES if sent else 0, padding if pads_watch else "")
            await watch.started.wait()
            if watch.end or not re.search(self.created, watch.head):
                raise Refused(f"{watch.end} {watch.head}")
            self.watches.append(watch)

    def follow(self, pieces, stream):
        """Feeds `stream` in the background."""
        async def feed():
            try:
                async for piece in pieces:
                    stream.feed(piece)
                stream.finish("the response has ended")
            except FAILURES as error:
                stream.finish(repr(error))

        self.tasks.append(asyncio.create_task(feed()))
        return stream

    def stop_reading(self):
        for task in self.tasks:
            task.cancel()
        self.writer.transport.pause_reading()

    def close(self):
        if self.writer:
            self.stop_reading()
            self.writer.transport.abort()


class Json(Client):
    """etcd's JSON API over HTTP/1.1."""
    header_bytes, created = 60_000, rb'"created":true(?!,"canceled")'

    async def request(self, target, body="", padding="", headers=""):
        """Sends a request, and returns the pieces of the response's body."""
        self.writer.write(f"{target} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Padding: {padding}\r\n{headers}"
                          f"Content-Length: {len(body)}\r\n\r\n{body}".encode())
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode().lower()
        if head.split()[1] not in ("101", "200"):
            raise Refused(f"{head.splitlines()[0]} {b''.join([piece async for piece in self.body(head)])[:300]}")
        return self.body(head)

    async def body(self, head):
        if length := re.search(r"content-length: (\d+)", head):
            yield await self.reader.readexactly(int(length[1]))
        elif "chunked" in head:
            while size := int(await self.reader.readuntil(b"\r\n"), 16):
                while size:
                    yield (piece := await self.reader.readexactly(min(size, 256 * KIB)))
                    size -= len(piece)
                await self.reader.readexactly(2)
            while await self.reader.readuntil(b"\r\n") != b"\r\n":
                pass

    async def call(self, target, body=None, padding=""):
        pieces = await self.request(target, json.dumps(body) if body else "", padding)
        return sum([len(piece) async for piece in pieces])

    def compare(self, value, padding):
        compare = {"key": b64("absent"), "target": "VALUE", "value": b64(value)}
        return self.call("POST /v3/kv/txn", {"compare": [compare]}, padding)

    def list(self, limit):
        return self.call("POST /v3/kv/range", {"key": b64("listed/"), "range_end": b64("listed0"), "limit": limit})

    def create_request(self, size):
        return f'{{"create_request":{" " * size}{{"key":"{b64(WATCHED)}"}}}}'

    async def start_watch(self, size, padding):
        pieces = await self.request("POST /v3/watch", self.create_request(size), padding)
        return self.follow(pieces, Stream(b64(WATCHED)))


class JsonOnHttpPort(Json):
    on_etcd_port, header_bytes = False, Client.header_bytes


class WebSocket(Json):
    """A connection that is upgraded after its unary requests."""

    async def start_watch(self, size, padding):
        await self.request("GET /v3/watch", "", padding, "Connection: Upgrade\r\nUpgrade: websocket\r\n"
                           f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {b64('k' * 16)}\r\n")
        self.send(1, self.create_request(size).encode())
        return self.follow(self.frames(), Stream(b64(WATCHED)))

    def send(self, opcode, data):
        # The mask is zero.
        length = struct.pack(">BQ", 0xFF, len(data)) if len(data) > 125 else bytes([0x80 | len(data)])
        self.writer.write(bytes([0x80 | opcode]) + length + bytes(4) + data)

    async def frames(self):
        while True:
            first, size = await self.reader.readexactly(2)
            if size > 125:
                size = int.from_bytes(await self.reader.readexactly(2 if size == 126 else 8))
            data, opcode = await self.reader.readexactly(size), first & 15
            if opcode == 8:
                raise Refused(f"close frame {data}")
            if opcode == 9:
                self.send(10, data)
            elif data:
                yield data


class HttpApi(JsonOnHttpPort):
    """A keep-alive connection without a watch. At its limit, the node closes those that have been idle longest."""
    watch_count = 0

    def compare(self, value, padding):
        compare = {"key": "absent", "target": "value", "relation": "=", "value": value}
        return self.call("POST /v1/txn", {"compare": [compare]}, padding)

    def list(self, limit):
        return self.call(f"GET /v1/kv?prefix=listed/&limit={limit}")


class ServerSentEvents(HttpApi):
    watch_count, created = 1, b"event: created"

    async def start_watch(self, _, padding):
        return self.follow(await self.request(f"GET /v1/watch?key={WATCHED}", "", padding), Stream())


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    """Encodes a protobuf field, which is an integer or has a length."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def hpack_string(text):
    return (bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)) + text.encode()


def hpack_text(block):
    """Returns the strings in a header block that uses no dynamic table."""
    # The characters with a Huffman code of 5, 6, 7 and more bits. The code is canonical (RFC 7541, appendix B).
    by_length = ["012aceiost", " %-./3456789=A_bdfghlmnpru", ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", "&*,;XZ", "", '!"()?',
                 "'+|", "#>", "\0$@[]~", "^}", "<`{"]
    codes, code, strings, data = {}, 0, [], list(block)
    for length, characters in enumerate(by_length, 5):
        codes |= {f"{code + nth:0{length}b}": character for nth, character in enumerate(characters)}
        code = code + len(characters) << 1

    def integer(mask):
        number, shift = data.pop(0) & mask, 0
        has_more = number == mask
        while has_more:
            has_more, number, shift = data[0] & 128, number + ((data.pop(0) & 127) << shift), shift + 7
        return number

    while data:
        mask = next((bit - 1 for bit in (128, 64, 32) if data[0] & bit), 15)
        index = integer(mask)
        for _ in range(0 if mask in (127, 31) else 1 if index else 2):
            is_coded, raw = data[0] & 128, bytes([data.pop(0) for _ in range(integer(127))])
            found = re.findall("|".join(codes), "".join(f"{byte:08b}" for byte in raw))
            strings.append("".join(map(codes.get, found)) if is_coded else raw.decode())
    return " ".join(strings).replace("%20", " ")


class Grpc(Client):
    """gRPC over HTTP/2. The client's flow-control windows are so large that it never has to update them."""
    alpn, created = "h2", b"\x18\x01(?!\x20\x01)"
    DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9

    async def connect(self):
        await super().connect()
        # `credits` has the window updates less the bytes sent, by stream. Stream 0 is the connection.
        self.streams, self.credits, self.window, self.changed, self.end = {}, {0: 65_535}, 65_535, asyncio.Event(), None
        self.writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(self.SETTINGS, 0, 0, struct.pack(">HIHIHI", 1, 0, 4, 2**31 - 1, 5, MIB))
        self.send(self.WINDOW_UPDATE, 0, 0, (2**31 - 65_536).to_bytes(4))
        self.tasks.append(asyncio.create_task(self.receive()))

    def send(self, kind, flags, number, data=b""):
        if not self.writer.is_closing():
            self.writer.write(len(data).to_bytes(3) + struct.pack(">BBI", kind, flags, number) + data)

    async def receive(self):
        try:
            while True:
                size_and_kind, flags, number = struct.unpack(">IBI", await self.reader.readexactly(9))
                self.handle(size_and_kind & 255, flags, number, await self.reader.readexactly(size_and_kind >> 8))
                self.changed.set()
        except FAILURES as error:
            self.end = self.end or repr(error)
            for stream in self.streams.values():
                stream.finish(self.end)
            self.changed.set()

    def handle(self, kind, flags, number, data):
        if kind == self.DATA:
            self.streams[number].feed(data)
        elif kind == self.HEADERS and flags & 1:
            self.streams[number].finish(hpack_text(data))
        elif kind == self.RESET:
            self.streams[number].finish(f"RST_STREAM {int.from_bytes(data)}")
        elif kind == self.GOAWAY:
            self.end = f"GOAWAY {int.from_bytes(data[4:8])} {data[8:]}"
        elif kind == self.WINDOW_UPDATE:
            self.credits[number] += int.from_bytes(data)
        elif kind == self.SETTINGS and not flags:
            self.window = dict(struct.iter_unpack(">HI", data)).get(4, self.window)
            self.send(kind, 1, 0)
        elif kind == self.PING and not flags:
            self.send(kind, 1, 0, data)

    async def next_frame(self):
        self.changed.clear()
        await self.changed.wait()

    async def start(self, method, message, padding, is_last):
        if self.end:
            raise Refused(self.end)
        number, stream, step = 2 * len(self.streams) + 1, Stream(), 16 * KIB
        self.streams[number], self.credits[number] = stream, 0
        headers = {":method": "POST", ":scheme": "http", ":path": f"/{method}", ":authority": "127.0.0.1",
                   "content-type": "application/grpc", "te": "trailers", "x-padding": padding}
        block = b"".join(b"\0" + hpack_string(name) + hpack_string(value) for name, value in headers.items())
        for at in range(0, len(block), step):
            flags = 4 if at + step >= len(block) else 0
            self.send(self.CONTINUATION if at else self.HEADERS, flags, number, block[at:at + step])
        data = memoryview(struct.pack(">BI", 0, len(message)) + message)
        while data and not stream.end:
            size = min(len(data), step, self.credits[0], self.window + self.credits[number])
            if size <= 0:
                await self.next_frame()
                continue
            self.send(self.DATA, is_last and size == len(data), number, data[:size])
            data = data[size:]
            self.credits[0] -= size
            self.credits[number] -= size
        return stream

    async def call(self, method, message, padding=""):
        stream = await self.start(method, message, padding, True)
        while not stream.end:
            await self.next_frame()
        if "grpc-status 0" not in stream.end:
            raise Refused(stream.end)
        return stream.size

    def compare(self, value, padding):
        compare = field(2, 3) + field(3, b"absent") + field(7, value.encode())
        return self.call("etcdserverpb.KV/Txn", field(1, compare), padding)

    def list(self, limit):
        return self.call("etcdserverpb.KV/Range", field(1, b"listed/") + field(2, b"listed0") + field(3, limit))

    def start_watch(self, size, padding):
        # The node skips the unknown field.
        request = field(1, field(1, WATCHED.encode())) + field(99, bytes(size))
        return self.start("etcdserverpb.Watch/Watch", request, padding, False)


class GrpcStreams(Grpc):
    """A connection with many watch streams, which reach the stream limit before the connection limit."""
    watch_count = STREAMS_PER_CONNECTION


class GrpcObserver(Grpc):
    """A connection that observes the election whose leader has the watched key."""
    created = b""

    async def start_watch(self, _, padding):
        stream = await self.start("v3electionpb.Election/Observe", field(1, b"watched"), padding, True)
        while not stream.events and not stream.end:
            await self.next_frame()
        return stream


PROTOCOLS = {"grpc": Grpc, "grpc_streams": GrpcStreams, "grpc_observer": GrpcObserver, "json": Json,
             "json_on_http_port": JsonOnHttpPort, "websocket": WebSocket, "http_api": HttpApi,
             "server_sent_events": ServerSentEvents}


async def add_clients(node, protocol, count, *usage):
    """Adds up to `count` used connections, a few at a time. Returns the errors of the first that fail."""
    for first in range(0, count, 4):
        uses = [protocol(node).use(*usage) for _ in range(min(4, count - first))]
        async with asyncio.timeout(240):
            results = await asyncio.gather(*uses, return_exceptions=True)
        node.memory()
        if any(results):
            return list(filter(None, results))
    return []


async def deliver_events(node, readers):
    """Writes the events, and waits until every watch of `readers` has received them."""
    watches = [watch for client in readers for watch in client.watches]
    expected = [(watch, watch.events + len(EVENTS), watch.size + sum(EVENTS)) for watch in watches]
    await asyncio.to_thread(node.write_events)
    deadline = time.monotonic() + 240
    while True:
        node.memory()
        ended = [watch for watch in watches if watch.end]
        assert not ended, f"{len(ended)} watches that read promptly were ended: {ended[0].end} {ended[0].tail[-200:]}"
        if not (waiting := sum(watch.events != events or watch.size < size for watch, events, size in expected)):
            return
        assert time.monotonic() < deadline, f"timed out waiting until {waiting} watches have all events"
        await asyncio.sleep(0.05)


async def idle(node, protocol):
    has_streams = protocol is GrpcStreams
    count, units = (1, STREAMS_PER_CONNECTION) if has_streams else (IDLE_CONNECTIONS, IDLE_CONNECTIONS)
    unit, allowed = ("stream", MEMORY_PER_STREAM) if has_streams else ("connection", MEMORY_PER_CONNECTION)
    # One connection warms the node up. It stays open, so that the node keeps what it needs for any watcher.
    await (Grpc if has_streams else protocol)(node).use(*LARGE)
    await deliver_events(node, node.clients)

    async def measure(sent, received):
        """Returns the KiB that the node frees for each when the connections close. That leaves out its caches."""
        errors = await add_clients(node, protocol, count, sent, received)
        assert not errors, f"a client has failed: {errors[0]!r}"
        if received:
            await deliver_events(node, node.clients)
        used = await node.settled_memory()
        assert not any(client.reader.at_eof() for client in node.clients[1:]), "the node has closed an idle connection"
        node.disconnect(node.clients[1:])
        return (used - await node.settled_memory()) // units // KIB

    report = f"{(each := await measure(*LARGE))} KiB for each {unit}"
    assert each <= allowed // KIB, (f"{report}: {await measure(LARGE[0], 0)} after only sending, "
                                    f"{await measure(0, LARGE[1])} after only receiving")
    return report


async def limit(node, protocol):
    slots = int(re.search(r"file_limit.*clients\W+(\d+)", node.log.read_text())[1])
    try:
        # Large headers on a watch count against a budget, which would run out long before the connections do.
        errors = await add_clients(node, protocol, slots, *MEDIUM, False)
        for _ in range(EXCESS_CONNECTIONS):
            errors += await add_clients(node, protocol, 1, *MEDIUM, False)
    except AssertionError as error:
        raise AssertionError(f"{error} with {len(node.clients)} of {slots} connections") from None
    problems = [*{f"a rejected client sees {error!r}" for error in errors if not NAMES_THE_LIMIT.search(str(error))}]
    watch_count = sum(len(client.watches) for client in node.clients)
    if protocol.watch_count and not errors:
        problems.append(f"the node has admitted more than {slots} connections")
    if protocol.watch_count and watch_count < slots:
        problems.append("the node rejects clients before its limit, although the others are idle")

    requests = [("GET", "/livez", None, node.etcd_port), ("GET", "/health", None, node.etcd_port),
                ("GET", "/health", None, node.port), ("POST", "/handshake", {}, node.port)]
    for method, path, body, port in requests:
        status, text = await asyncio.to_thread(node.try_call, method, path, body, node.connect(port))
        if status != 200:
            problems.append(f"{path} on the {'HTTP' if port == node.port else 'etcd'} port gets {status} {text[:150]}")

    # Two connections make way for the writer. Of the thousands of streams, fewer than half read, to save time.
    node.disconnect({*node.clients[:2], *(client for client in node.clients if not client.watches)})
    await asyncio.sleep(0.5)
    readers = node.clients[::8 if protocol is GrpcStreams else 2]
    for client in set(node.clients) - set(readers):
        client.stop_reading()
    try:
        await deliver_events(node, readers)
    except AssertionError as error:
        problems.append(f"during the events, {error}")
    report = f"{slots} slots, {watch_count} watches" + (f", then {str(errors[0])[:200]}" if errors else "")
    assert not problems, "\n    ".join([report, *problems])
    return f"{node.memory()[0] // MIB} MiB, {report}"


async def check_and_disconnect(check, node, protocol):
    try:
        return await check(node, protocol)
    finally:
        node.disconnect(set(node.clients))
        await asyncio.sleep(0.1)


def run(binary, name, check, protocol, has_tls):
    started, result = time.monotonic(), "FAILED"
    with tempfile.TemporaryDirectory() as work:
        node = NodeWithClients(binary, Path(work), has_tls, frees_at_once=check is idle)
        try:
            node.prepare()
            details, result = asyncio.run(check_and_disconnect(check, node, protocol)), "ok"
        except AssertionError as error:
            details = error
        except Exception:
            details = f"{traceback.format_exc()}{node.log.read_text()[-2000:]}"
        finally:
            node.close()
    print(f"{record(result, started, name)}: {details}", flush=True)
    return result == "ok"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--memory", choices=["256MiB", "2GiB"], default="256MiB")
    parser.add_argument("rows", nargs="*")
    args = parser.parse_intermixed_args()
    checks = [(f"{row}{'_tls' * has_tls}.{check.__name__}", check, protocol, has_tls)
              for check in (idle, limit) for row, protocol in PROTOCOLS.items() for has_tls in (False, True)]
    patterns = [row + suffix for row in args.rows or ["*"] for suffix in ("", ".*")]
    checks = [check for check in checks if any(fnmatch.fnmatch(check[0], pattern) for pattern in patterns)]
    if not checks:
        parser.error(f"the rows are {', '.join(PROTOCOLS)}, each also with _tls")

    enter_mount_namespace("the memory of connections")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    results = []
    with tempfile.NamedTemporaryFile() as meminfo:
        subprocess.run(["mount", "--bind", meminfo.name, "/proc/meminfo"], check=True)
        for name, check, *row in checks:
            # A node that keeps too much for idle connections needs the larger memory to show how much.
            worst_cases.NODE_MEMORY = 2048 * MIB if check is idle or args.memory == "2GiB" else 256 * MIB
            Path(meminfo.name).write_text(f"MemTotal: {worst_cases.NODE_MEMORY // KIB} kB\n")
            results.append(run(args.binary, name, check, *row))
    sys.exit(not all(results))


if __name__ == "__main__":
    main()

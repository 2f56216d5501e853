"""HTTP proxy to a loopback S3 server, with the faults of real ones. Prints each fault that it causes.

    faulty_proxy.py PORT SERVER_PORT FAULT

slow-down              Responds with 503 for some seconds, from the first request and again from the first download
                       of a segment. Also closes the connection in the middle of each target's first response.
no-conditional-writes  Responds to If-None-Match with 501, as Backblaze B2 does.
"""

import sys
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORT, SERVER_PORT, FAULT = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
SLOW_DOWN_SECONDS = 5

# When the first request for a segment, and the first for anything else, arrived.
first_seen = {}
# The targets of the responses that have been cut.
cut = set()


class Handler(BaseHTTPRequestHandler):
    def handle_request(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        age = time.monotonic() - first_seen.setdefault("/log/" in self.path.partition("?")[0], time.monotonic())
        if FAULT == "slow-down" and age < SLOW_DOWN_SECONDS:
            self.reject(503, "SlowDown")
        elif FAULT == "no-conditional-writes" and "If-None-Match" in self.headers:
            self.reject(501, "NotImplemented")
        else:
            self.forward(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = handle_request

    def reject(self, status, code):
        print(code, self.path, flush=True)
        body = f"<Error><Code>{code}</Code><Message>injected</Message></Error>".encode()
        self.respond(status, [("Content-Length", len(body))], body)

    def forward(self, body):
        server = HTTPConnection("127.0.0.1", SERVER_PORT)
        server.request(self.command, self.path, body, dict(self.headers))
        response = server.getresponse()
        content = response.read()
        server.close()

        if FAULT == "slow-down" and content and self.path not in cut:
            print("cut", self.path, flush=True)
            cut.add(self.path)
            content = content[:len(content) // 2]
        self.respond(response.status, response.getheaders(), content)

    def respond(self, status, headers, body):
        """Sends a response, after which the connection is closed."""
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()

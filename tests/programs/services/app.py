"""A web application on $PORT, with TLS if it is given a certificate.
Each answer names its service, its copy and its start, and counts."""

import http.server
import os
import secrets
import socket
import ssl
import sys
import threading
import time

START = secrets.token_hex(4)
LOCK = threading.Lock()
# Many servers have such a pair, to wake their own threads.
PAIR = socket.socketpair()
answers = 0


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        global answers
        if self.path == "/slow":
            time.sleep(0.5)
        if self.path == "/long":
            return self.send_slowly([b"."] * 150, 0.1)
        if self.path == "/client":
            return self.send_slowly([self.headers["X-Forwarded-For"].encode()], 0)
        with LOCK:
            if self.path == "/busy":
                time.sleep(20)
            answers += self.path != "/health"
            body = f"{os.environ.get('MOS_SERVICE')} {os.environ.get('MOS_COPY')} {START} {answers}\n".encode()
        self.send_response(503 if self.path == "/health" and os.path.exists(f"sick-{START}") else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def send_slowly(self, parts: list[bytes], pause: float) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(sum(map(len, parts))))
        self.end_headers()
        for part in parts:
            self.wfile.write(part)
            time.sleep(pause)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


server = Server(("", int(os.environ["PORT"])), Handler)
if len(sys.argv) > 1:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(sys.argv[1])
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
print("started", START, flush=True)
server.serve_forever()

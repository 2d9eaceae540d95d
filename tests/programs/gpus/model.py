"""Holds a model's weights on the GPU:  model.py GIB [PORT]

It counts in `ticks` with a small computation until the file `stop` appears, checks its weights, and writes `result`. With a
port, it also answers each HTTP request for /NUMBER with the output of a network for that input.
"""
import http.server
import itertools
import os
import sys
import threading
import time
from pathlib import Path

import torch


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with torch.no_grad():
            output = network(torch.full((16, 256), float(self.path[1:]), device="cuda").cumsum(1).sin()).sum().item()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(repr(output).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


def sums() -> list[int]:
    return [part.view(torch.int64).sum().item() for part in weights]


with open("starts", "a") as starts:
    print(os.getpid(), file=starts)
torch.manual_seed(1)
torch.set_num_threads(2)
weights = [torch.randint(0, 256, (1 << 30,), dtype=torch.uint8, device="cuda") for _ in range(int(sys.argv[1]))]
wanted, count = sums(), torch.zeros(1, dtype=torch.int64, device="cuda")
if sys.argv[2:]:
    network = torch.nn.TransformerEncoderLayer(256, 8).cuda().eval()
    server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
with open("ticks", "a", buffering=1) as ticks:
    for _ in itertools.takewhile(lambda _: not Path("stop").exists(), itertools.count()):
        print(count.add_(1).item(), f"{time.time():.3f}", file=ticks)
        time.sleep(0.01)
Path("result").write_text("ok" if sums() == wanted else "the weights have changed")

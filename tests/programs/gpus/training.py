"""Trains a small network with a fixed seed, on batches from forked workers:  training.py [STEPS]

It counts its steps in `ticks`, and ends after STEPS, or when the file `stop` appears. `result` gets a digest of the weights.
"""
import hashlib
import itertools
import os
import sys
import time
from pathlib import Path

os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
import torch  # noqa: E402
from torch import nn  # noqa: E402

with open("starts", "a") as starts:
    print(os.getpid(), file=starts)
torch.manual_seed(1)
torch.set_num_threads(2)
torch.use_deterministic_algorithms(True)
model = nn.Sequential(nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Flatten(), nn.Dropout(), nn.Linear(32 * 14 * 14, 10)).cuda()
optimizer = torch.optim.Adam(model.parameters())
data = torch.utils.data.TensorDataset(torch.randn(2048, 3, 16, 16), torch.randn(2048, 10))
loader = torch.utils.data.DataLoader(data, batch_size=64, shuffle=True, num_workers=2, pin_memory=True)
steps = int(sys.argv[1]) if sys.argv[1:] else None
with open("ticks", "a", buffering=1) as ticks:
    for step, (inputs, wanted) in enumerate((batch for _ in itertools.count() for batch in loader), 1):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs.cuda(non_blocking=True)), wanted.cuda()).backward()
        optimizer.step()
        print(step, f"{time.time():.3f}", file=ticks)
        if step == steps or Path("stop").exists():
            break
        time.sleep(0 if steps else 0.05)
Path("result").write_text(hashlib.sha256(b"".join(it.detach().cpu().numpy().tobytes() for it in model.parameters())).hexdigest())

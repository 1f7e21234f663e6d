"""A script restarts from weights only, and `torch.save` keeps links, modes and archive names."""

from _common import report, write
from _processes import launch

SCRIPT = """
import os, sys, zipfile, torch
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.125)
if sys.argv[1:]:
    model.load_state_dict(torch.load(sys.argv[1]))
else:
    torch.nn.init.zeros_(model.bias)
    os.mkdir("out")
    os.close(os.open("target", os.O_CREAT, 0o600))
    os.symlink("../target", "out/last.pt")
for _ in range(2):
    optimizer.zero_grad()
    model(torch.ones(2)).backward()
    optimizer.step()
    torch.save(model.state_dict(), "out/last.pt")
print(model.bias.item(), os.listdir("out"), os.readlink("out/last.pt"))
print(oct(os.stat("target").st_mode), zipfile.ZipFile("target").namelist()[0])
sys.exit(not sys.argv[1:])
"""
write("weights.py", SCRIPT)
options = "--max-restarts 1 --checkpoints 'out/*.pt' --restart-args {checkpoint}"
report(lines=launch(f"{options} weights.py"))

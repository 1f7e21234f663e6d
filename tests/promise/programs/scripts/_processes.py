"""Commands that need processes of their own. Only rank 0 runs them."""

import json
import shlex
import subprocess
import sys
import time
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

from _common import context, write

from mpidl.environment import outside_job

SCRIPT = """
import argparse, json, os, pathlib
parser = argparse.ArgumentParser()
for name, default in dict(epochs=4, fail=-1, status=1, out="out/last.json", resume="").items():
    parser.add_argument(f"--{name}", default=default, type=type(default))
args = parser.parse_args()
first = json.load(open(args.resume)) if args.resume else 0
print("from", os.path.relpath(args.resume) if args.resume else "scratch", flush=True)
for epoch in range(first + 1, args.epochs + 1):
    path = pathlib.Path(args.out.format(epoch))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(str(epoch))
    print(epoch, flush=True)
    if epoch == args.fail:
        raise SystemExit(args.status)
"""
RESUME = "--restart-args '--resume {checkpoint}'"
write("train.py", SCRIPT)


def start(line, **options):
    command = [sys.executable, "-m", "mpidl", *shlex.split(line)]
    return subprocess.Popen(command, env=outside_job(), text=True, **options)


def launch(line):
    """Return the exit status of `mpidl launch LINE`, and the lines that the script prints."""
    if context.rank:
        return []
    process = start(f"launch {line}", stdout=subprocess.PIPE)
    lines = process.communicate(timeout=150)[0].splitlines()
    return [process.returncode, *lines]


@contextmanager
def serve(model):
    """Serve a model as "m", and yield a function that returns a response's status and body."""
    Path("models.toml").write_text(f'[models.m]\npath = "{model}"\n')
    endpoint = Path("endpoint.json")

    def request(route, body=None):
        port = json.loads(endpoint.read_text())["http_port"]
        connection = HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("POST" if body else "GET", route, body and json.dumps(body))
        with connection.getresponse() as response:
            content = json.loads(response.read() or "{}")
        connection.close()
        return response.status, content

    server = start(f"serve models.toml --http-port 0 --grpc-port 0 --endpoint {endpoint}")
    try:
        while not endpoint.exists() or request("/v2/models/m/ready")[0] != 200:
            assert server.poll() is None
            time.sleep(0.05)
        yield request
    finally:
        server.terminate()
        server.wait(60)

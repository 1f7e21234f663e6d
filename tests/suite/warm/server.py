"""A fork server: `python -m tests.suite.warm.server DESCRIPTOR`, with a listening socket.

It imports the libraries at the first connection, and ends when its standard input is closed.
"""

import builtins
import fcntl
import gc
import io
import marshal
import os
import resource
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import PathFinder, SourceFileLoader
from types import ModuleType

from tests.suite.warm.stub import describe_fixed_state

# mpidl, MPI and h5py are left to the forks, since their imports depend on the rank's variables.
PRELOADED = "numpy.random", "torch", "torch._dynamo"
MAX_DESCRIPTORS = 253  # in one message, on Linux


class HiddenTorch:
    """An import hook that withholds PyTorch until the program imports it.

    mpidl looks for PyTorch in `sys.modules`, and patches it through import hooks.
    """

    def __init__(self):
        self.modules = take_modules("torch", "functorch")
        self.spec = self.modules["torch"].__spec__
        self.threads = self.modules["torch"].get_num_threads()

    def find_spec(self, name, path, target=None):
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name)
        if spec is not None and spec.origin == self.spec.origin:
            spec.loader.create_module = lambda spec: self.modules["torch"]
            spec.loader.exec_module = self._reveal
        return spec

    def _reveal(self, torch):
        sys.meta_path.remove(self)
        sys.modules.update(self.modules)
        torch.__spec__ = self.spec
        torch.default_generator.seed()
        if (threads := count_threads(self.threads)) != self.threads:
            torch.set_num_threads(threads)
        # The hooks of mpidl's `after_import` also wait for submodules, which nobody imports now.
        for hook in sys.meta_path[::-1]:
            name = getattr(hook, "_name", None)
            if name != "torch" and name in self.modules:
                hook._callback(self.modules[name])


def take_modules(*packages):
    """Remove packages from `sys.modules`, and return their modules by name."""
    names = [name for name in sys.modules if name.partition(".")[0] in packages]
    return {name: sys.modules.pop(name) for name in names}


def count_threads(default):
    """Return the number of threads that a library would choose if it were loaded now."""
    wanted = os.environ.get("OMP_NUM_THREADS", "")
    return min(int(wanted) if wanted.isdecimal() else default, len(os.sched_getaffinity(0)))


def preload():
    gc.disable()
    for name in PRELOADED:
        import_module(name)
    sys.meta_path.insert(0, HiddenTorch())
    gc.freeze()
    gc.enable()


def wait_for_stub(listener, seconds=None):
    """Return whether a stub has connected. Exit if pytest has ended."""
    readable = select.select([listener, sys.stdin], [], [], seconds)[0]
    if sys.stdin in readable:
        os._exit(0)
    return bool(readable)


def report_ended_forks(stubs):
    for fork in list(stubs):
        has_ended, status = os.waitpid(fork, os.WNOHANG)
        if has_ended:
            with stubs.pop(fork) as stub, suppress(OSError):  # the stub may have been killed
                stub.send(b"ended %d" % os.waitstatus_to_exitcode(status))


def serve(listener):
    """Fork for each stub. Return only in the fork, with the connection to its stub."""
    stubs = {}
    while True:
        report_ended_forks(stubs)
        if not wait_for_stub(listener, 0.02 if stubs else None):
            continue
        stub = listener.accept()[0]
        if (fork := os.fork()) == 0:
            for connection in listener, *stubs.values():
                connection.close()
            return stub
        stubs[fork] = stub


def move_descriptor(descriptor, lowest):
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, lowest)
    os.close(descriptor)
    return moved


def replace_stub(stub, fixed_state):
    """Take the stub's place, and return its request. Until it is ready, the fork may decline."""
    message, received, *_ = socket.recv_fds(stub, 1 << 20, MAX_DESCRIPTORS)
    if not message or (request := marshal.loads(message))["fixed"] != fixed_state:
        os._exit(0)
    numbers = request["descriptors"]
    moved = [move_descriptor(each, max(numbers) + 1) for each in (*received, stub.detach())]
    *inherited, lifeline, connection = moved
    for descriptor, number in zip(inherited, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.setpgid(0, 0)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    adopt_process(request)
    adopt_interpreter(request)
    # The reply proves that the stub was still alive when the lifeline was armed.
    os.write(connection, b"ready %d" % os.getpid())
    if not os.read(connection, 32):
        os._exit(0)
    os.close(connection)
    return request


def adopt_process(request):
    for number, is_ignored in request["ignored"].items():
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if is_ignored else default)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["variables"])
    fork = os.getpid()
    getppid = os.getppid
    os.getppid = lambda: request["parent"] if os.getpid() == fork else getppid()


def adopt_interpreter(request):
    sys.is_warm_fork = True
    sys.argv = request["argv"]
    sys.orig_argv = request["orig_argv"]
    sys.dont_write_bytecode = request["dont_write_bytecode"]
    sys.stdout.reconfigure(write_through=request["is_unbuffered"], line_buffering=os.isatty(1))
    import_module("tempfile").tempdir = None
    import_module("numpy.random").seed()
    take_modules("tests", "sitecustomize")
    folders = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:1] = map(os.path.abspath, folders)
    sys.path_importer_cache.clear()


def run_program(module):
    """Run a module, or else the script in `sys.argv`, as the interpreter would."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if PathFinder.find_spec("sitecustomize"):
        import_module("sitecustomize")
    if module:
        sys.path.insert(0, os.getcwd())
        runpy.run_module(module, run_name="__main__", alter_sys=True)
        return
    path = os.path.abspath(sys.argv[0])
    sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
    loader = SourceFileLoader("__main__", path)
    vars(main).update(__file__=path, __cached__=None, __loader__=loader, __builtins__=builtins)
    with io.open_code(path) as file:
        code = compile(file.read(), path, "exec")
    exec(code, vars(main))


def main():
    listener = socket.socket(fileno=int(sys.argv[1]))
    fixed_state = describe_fixed_state()
    wait_for_stub(listener)
    preload()
    request = replace_stub(serve(listener), fixed_state)
    run_program(request["module"])


if __name__ == "__main__":
    main()

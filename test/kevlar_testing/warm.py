"""Forks the processes under test from an *origin*: a process that has done the slow imports once for all of them.

A server of two groups imports SGLang four times, which takes far longer than the rest of its startup. `popen` starts
the same modules with the same arguments, environment and descriptors as a new interpreter would, and their children are
forked too. Each is a real process, which can be killed and looks in /proc as if it had been executed.

`program` does the same for a program that uses `sglang_kevlar.Engine`.

`fork_server` starts functions in processes, as `multiprocessing` does.

`python` runs a program for tests of what an import changes. Its process has imported the libraries that SGLang uses,
but nothing of SGLang or SGLang-Kevlar.
"""

from __future__ import annotations

import abc
import atexit
import contextlib
import ctypes
import enum
import functools
import gc
import importlib
import json
import multiprocessing
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
import types
import unittest
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import connection, forkserver
from pathlib import Path
from typing import Any, NoReturn

import setproctitle

from kevlar_testing import shared_memory
from kevlar_testing.plugins import lockstep
from sglang_kevlar.runtime.processes.linux import ProcessHandle

#: the modules that are forked when a server starts them; all others are executed normally
MODULES = {
    "sglang_kevlar.entrypoints.launcher",
    "sglang_kevlar.cluster.join",
    "sglang_kevlar.entrypoints.prepare",
    "sglang_kevlar.entrypoints.frontend",
    "sglang_kevlar.cluster.gateway.main",
    "sglang_kevlar.entrypoints.supervisor",
    "sglang_kevlar.runtime.supervisor.forkserver",
    "sglang_kevlar.devices.agent",
    "sglang_kevlar.devices.device_check",
    "sglang_kevlar.devices.resolver",
    # A cold start after a failed warm start has no time for the imports either.
    "sglang_kevlar.entrypoints.rank",
    "sglang_kevlar.entrypoints.detokenizer",
}
#: Bytes reserved for the command line and the environment that /proc shows for a fork.
_ROOM = 16384
_PYTHON = [sys.executable, "-m"]
#: The libraries that take most of SGLang's import time.
_LIBRARIES = (
    "torch._dynamo",
    "torch.distributed.tensor",
    "torch._export.serde.schema",
    "transformers.processing_utils",
    "transformers.modeling_utils",
    "openai.types.chat",
    "fastapi",
    "aiohttp",
    "IPython",
    "triton",
    "xgrammar",
)
#: The modules that supervisors, launchers and fork servers import. Such a small process forks in milliseconds.
_SUPERVISION = (
    "sglang_kevlar.entrypoints.supervisor",
    "sglang_kevlar.runtime.supervisor.forkserver",
    "sglang_kevlar.cluster.multinode.main",
    "sglang_kevlar.cluster.multinode.follower",
    "sglang_kevlar.cluster.multinode.head",
    "sglang_kevlar.cluster.multinode.launch",
    "sglang_kevlar.entrypoints.launcher",
)
_MESSAGE = 1 << 17
_IMPORTS = 300.0
_CLONE_NEWNET = 0x40000000
#: a command prefix that gives the command a private /dev/shm
_APART = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")
#: If one of these exists, imports may initialize the driver, which does not survive a fork.
_GPU_DRIVERS = ("/dev/nvidiactl", "/dev/kfd")
#: The environment variable that names a function of `broken_ranks` to call before a server's processes are forked.
BROKEN = "KEVLAR_TEST_BROKEN"
#: Prefixes of the variables that are read when a server runs. Any other variable costs a new import of SGLang.
_READ_LATER = (
    "KEVLAR_TEST_",
    "OTEL_EXPORTER_",
    "SGLANG_OTLP_EXPORTER_",
    "SGLANG_CPU_PACE",
    "SGLANG_MAMBA_CONV_DTYPE",
    "SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR",
    "SGLANG_KEVLAR_DISABLE_SLOW_DETECTION",
    "SGLANG_KEVLAR_FLEET",
    "SGLANG_KEVLAR_SIBLINGS",
    "SGLANG_KEVLAR_HOST_LABEL",
    "SGLANG_KEVLAR_ZONE",
    "SIMULATED_GPU_LEDGER",
    "SGLANG_KEVLAR_CLUSTER_KEY",
    "SGLANG_KEVLAR_API_KEY",
    "SGLANG_KEVLAR_ADMIN_API_KEY",
    "SGLANG_KEVLAR_WORKER_",
    "SGLANG_KEVLAR_SIMULATED_DEVICES",
    "OMP_NUM_THREADS",
    "SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_BUSY",
    "SGLANG_ENABLE_RANK_CONSENSUS_CHECKER",
    "SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT",
)
#: variables that no library reads before SGLang is imported
_READ_WITH_SGLANG = ("SGLANG_", "KEVLAR_")
#: What a fork of the `Imported.LIBRARIES` origin runs to import the rest. Its standard output is the channel.
_BECOME_ORIGIN = [sys.executable, str(Path(__file__).with_name("programs") / "become_origin.py")]
ORIGIN_PROGRAM = Path(__file__).with_name("programs") / "origin.py"
_OWN_PROGRAM = (sys.executable, str(ORIGIN_PROGRAM))
_FORK_SERVER = Path(__file__).with_name("programs") / "fork_server.py"


class Imported(enum.IntEnum):
    """What an origin has imported."""

    #: SGLang and SGLang-Kevlar
    ALL = 0
    #: the libraries that SGLang uses
    LIBRARIES = 1
    #: the modules that start and monitor processes, without SGLang and PyTorch
    SUPERVISION = 2


#: pytest's network namespace, before a test enters one of its hosts
_network = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


# ---- for tests


def popen(
    command: Sequence[str],
    *,
    stdout: Any,
    env: Mapping[str, str],
    private_shm: bool = False,
    origin: Origin | None = None,
    **how: Any,
) -> Process | subprocess.Popen[bytes]:
    """As `subprocess.Popen` of a Python module, with all its output into a file, in the network of this thread.

    ``private_shm``: use a private /dev/shm, as on another host. ``origin``: one of `origin_of`.
    """
    assert list(command[:2]) == _PYTHON
    if any(map(os.path.exists, _GPU_DRIVERS)):
        if BROKEN in env or origin is not None:
            raise unittest.SkipTest("this server must be forked, and nothing is forked on a machine with a GPU")
        return subprocess.Popen([*(_APART if private_shm else ()), *command], stdout=stdout, env=env, **how)
    changed = sorted(env.items() - os.environ.items())
    variables = tuple((name, value) for name, value in changed if not name.startswith(_READ_LATER))
    origin = origin or _living_origin(variables, Imported.ALL)
    return origin.start(command, stdout.fileno(), stdout.fileno(), env, private_shm)


def python(path: Path, *arguments: str, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """As `subprocess.run` of ``python path arguments``, with its output as text. It fails after 5 minutes."""
    return _run_python(path, arguments, env, imported=Imported.LIBRARIES)


def program(path: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """As `python`, in a process that has imported SGLang and SGLang-Kevlar."""
    return _run_python(path, arguments, {**os.environ, "OMP_NUM_THREADS": "1"}, imported=Imported.ALL)


def _run_python(
    path: Path, arguments: Sequence[str], env: Mapping[str, str] | None, imported: Imported
) -> subprocess.CompletedProcess[str]:
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        started = start_python(
            path, *arguments, env=env, stdout=output.fileno(), stderr=errors.fileno(), imported=imported
        )
        try:
            status = started.wait(_IMPORTS)
        finally:
            started.kill()
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(started.args, status, output.read(), errors.read())


def start_python(
    path: Path,
    *arguments: str,
    env: Mapping[str, str] | None = None,
    stdout: int,
    stderr: int,
    imported: Imported = Imported.LIBRARIES,
) -> Process | subprocess.Popen[str]:
    """As `subprocess.Popen` of ``python path arguments``, with its output into these files."""
    command = [sys.executable, str(path), *arguments]
    env = os.environ if env is None else env
    if any(map(os.path.exists, _GPU_DRIVERS)):
        return subprocess.Popen(command, env=env, stdout=stdout, stderr=stderr, text=True)
    return _living_origin((), imported).start(command, stdout, stderr, env)


@functools.cache
def fork_server() -> Any:
    """A replacement for `multiprocessing`. Its processes are forked from a process that has imported SGLang and runs no
    threads: a lock held by a test's thread would stay locked in a fork of the test process.

    Their target must be a module-level function.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        address = connection.arbitrary_address("AF_UNIX")
        listener.bind(address)
        listener.listen()
        alive, ours = os.pipe()
        start_python(_FORK_SERVER, str(os.getpid()), stdout=listener.fileno(), stderr=alive, imported=Imported.ALL)
        os.close(alive)
    server: Any = forkserver._forkserver  # type: ignore[attr-defined]
    server._forkserver_address, server._forkserver_alive_fd = address, ours
    server.ensure_running = lambda: None
    return multiprocessing.get_context("forkserver")


class _Popen(abc.ABC):
    """The subset of `subprocess.Popen` that callers use."""

    pid: int

    @abc.abstractmethod
    def wait(self, timeout: float | None = None) -> int: ...

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Process(_Popen):
    """A forked process, as a test sees it."""

    def __init__(self, origin: Origin, args: Sequence[str], pid: int, ended: int) -> None:
        self._origin = origin  # the origin reports the exit status, so it has to outlive the process
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._ended = ended

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._ended], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(list(self.args), timeout or 0)
            # No status arrives if the origin was killed too.
            self.returncode = int(os.read(self._ended, 16) or -signal.SIGKILL)
            os.close(self._ended)
        return self.returncode


class Origin:
    """The origin for one set of environment variables. It exits when it is no longer referenced, or with pytest."""

    def __init__(
        self,
        variables: Mapping[str, str],
        imported: Imported,
        program: Sequence[str] = _OWN_PROGRAM,
    ) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._prometheus = tempfile.TemporaryDirectory()
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        from sglang_kevlar.runtime import bootstrap
        from sglang_kevlar.runtime.supervisor import forkserver as template

        environment = {
            **os.environ,
            **variables,
            **template.ARROW,
            **template.TORCH,
            # Read when SGLang and prometheus_client are imported.
            "SGLANG_KEVLAR": "1",
            "SGLANG_FORCE_STREAM_INTERVAL": str(bootstrap._NEVER),
            "PROMETHEUS_MULTIPROC_DIR": self._prometheus.name,
            "ROOM": " " * _ROOM,
        }
        self._process: Process | subprocess.Popen[bytes]
        has_same_libraries = program == _OWN_PROGRAM and all(name.startswith(_READ_WITH_SGLANG) for name in variables)
        if imported is Imported.ALL and has_same_libraries:
            libraries = _living_origin((), Imported.LIBRARIES)
            log = self._log.fileno()
            self._process = libraries.start(_BECOME_ORIGIN, theirs.fileno(), log, environment, network=_network)
        else:
            self._process = subprocess.Popen(
                [*program, str(theirs.fileno()), str(int(imported)), str(_network), " " * _ROOM],
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                env=environment,
                pass_fds=[theirs.fileno(), _network],
                start_new_session=True,
            )
        theirs.close()
        self._channel.settimeout(_IMPORTS)

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def start(
        self,
        command: Sequence[str],
        output: int,
        errors: int,
        environment: Mapping[str, str],
        private_shm: bool = False,
        network: int | None = None,
    ) -> Process:
        """``network``: a network namespace other than that of this thread."""
        ended, ending = os.pipe()
        request = json.dumps([list(command), dict(environment), private_shm]).encode()
        with self._lock, open("/proc/thread-self/ns/net") as here:
            answer = b""
            with contextlib.suppress(ConnectionError):
                network = here.fileno() if network is None else network
                socket.send_fds(self._channel, [request], [output, errors, ending, network])
                answer = self._channel.recv(_MESSAGE)
            os.close(ending)
        if not answer:
            self._log.seek(0)
            raise AssertionError(f"no process to fork servers of:\n{self._log.read().decode(errors='replace')[-5000:]}")
        return Process(self, command, int(answer), ended)


def origin_of(program: Sequence[str], variables: Mapping[str, str]) -> Origin:
    """An origin in another Python environment. ``program``: its interpreter, and a file that calls `main`."""
    return Origin(variables, Imported.ALL, program)


def _living_origin(variables: tuple[tuple[str, str], ...], imported: Imported) -> Origin:
    if not _origin(variables, imported).is_alive():
        # An SGLang engine in the test's process kills all descendants at shutdown, including the origins.
        _origin.cache_clear()
    return _origin(variables, imported)


@functools.lru_cache(maxsize=6)
def _origin(variables: tuple[tuple[str, str], ...], imported: Imported) -> Origin:
    """Some variables are read when SGLang is imported."""
    return Origin(dict(variables), imported)


# ---- in an origin, and in its forks


def _import_all() -> None:
    from sglang_cpu import torchvision_shim
    from sglang_kevlar.upstream import patches

    patches.install()
    torchvision_shim.install()
    from sglang.srt.entrypoints import http_server  # noqa: F401
    from sglang.srt.plugins import load_plugins

    from sglang_kevlar.runtime.supervisor import forkserver as template

    load_plugins()
    template._import_the_rest()
    for module in MODULES:
        importlib.import_module(module)
    for module in (
        "launch_server",
        "support_matrix",
        "runtime.launcher.main",
        "cluster.join",
        "upstream.saved_args",
        "kv.server_plugin",
        "http_common.admin_port",
        "router.server_plugin",
        "router.token_mode.server_plugin",
        "streams.peers.server_plugin",
        "streams.shared_port.server_plugin",
    ):
        importlib.import_module(f"sglang_kevlar.{module}")
    flags = importlib.import_module("sglang_kevlar.config.plan").KevlarArgs(worker_groups=0)
    importlib.import_module("sglang_kevlar.features.preparation").plugins(flags)  # for the imports
    for module in ("endpoints", "middleware", "engine_launch"):
        importlib.import_module(f"sglang_kevlar.server.{module}")
    # SGLang refuses a host tier unless 10 GiB stay free beside it, which depends on what else runs on the machine.
    importlib.import_module("sglang.srt.mem_cache.pool_host.base").HICACHE_HOST_MEMORY_RESERVE_BYTES = 1 << 30
    lockstep.install(importlib.import_module("sglang_kevlar.worker.scheduler").KevlarScheduler)
    if reason := template.why_not_forkable():
        raise RuntimeError(reason)


def _serve(channel: socket.socket) -> None:
    """Fork the requested processes and report each exit status, until the channel is closed."""
    ends: dict[int, Callable[[], None]] = {}

    def watch(pid: int, ending: int) -> None:
        exit_fd = ProcessHandle(pid).exit_fd

        def ended() -> None:
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            with contextlib.suppress(BrokenPipeError):
                os.write(ending, str(status).encode())
            os.close(ending)
            os.close(exit_fd)
            del ends[exit_fd]

        ends[exit_fd] = ended

    while True:
        for ready in select.select([channel, *ends], [], [])[0]:
            if ready is not channel:
                ends[ready]()
                continue
            request, descriptors, _, _ = socket.recv_fds(channel, _MESSAGE, 4)
            if not request:
                return
            command, environment, private_shm = json.loads(request)
            output, errors, ending, network = descriptors
            pid = _fork(command, environment, {1: output, 2: errors}, (), network, private_shm)
            os.close(output)
            os.close(errors)
            os.close(network)
            watch(pid, ending)
            channel.send(str(pid).encode())


class _Forked(_Popen):
    """A forked process, as the package's own modules see it."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._handle = ProcessHandle(pid)
        self._status: int | None = None

    def wait(self, timeout: float | None = None) -> int:
        if self._status is None:
            if not self._handle.wait(timeout):
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            self._handle.close()
            self._status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self._status


class _Subprocess:
    """The subset of the `subprocess` module that our modules use."""

    DEVNULL = subprocess.DEVNULL
    TimeoutExpired = subprocess.TimeoutExpired

    @staticmethod
    def Popen(command: Sequence[str], **options: Any) -> Any:
        # Only a process that is executed preloads a library.
        if list(command[:2]) != _PYTHON or command[2] not in MODULES or "LD_PRELOAD" in (options.get("env") or ()):
            return subprocess.Popen(command, **options)
        stderr = options.get("stderr")
        with open(os.devnull) as nothing:
            standard = {0: nothing.fileno()}
            if stderr is not None:
                standard[2] = stderr if isinstance(stderr, int) else stderr.fileno()
            if options.get("stdout") is not None:
                standard[1] = options["stdout"]
            return _Forked(_fork(command, options.get("env", os.environ), standard, options["pass_fds"]))


def _fork(
    command: Sequence[str],
    environment: Mapping[str, str],
    standard: Mapping[int, int],
    kept: Sequence[int],
    network: int | None = None,
    private_shm: bool = False,
) -> int:
    """Fork a process that runs ``command``, and return its pid. ``standard``: its file descriptors 0 to 2."""
    sys.stdout.flush()
    sys.stderr.flush()
    begun, begin = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.setsid()
            if network is not None:
                _enter(network)
            if private_shm:
                shared_memory.mount_private()
            for target, source in standard.items():
                os.dup2(source, target)
            for descriptor in map(int, os.listdir("/proc/self/fd")):
                if descriptor not in (0, 1, 2, begin, *kept):
                    with contextlib.suppress(OSError):
                        os.close(descriptor)
            _look_like(command, environment)
            _forget_signals()
            os.close(begin)
            _run(command)
        finally:
            traceback.print_exc()
            os._exit(1)
    os.close(begin)
    os.read(begun, 1)
    os.close(begun)
    return pid


def _look_like(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Adopt this environment, and show it and the command in /proc."""
    os.environ.clear()  # until now the C library may read the memory that is overwritten below
    os.environ.update(environment)
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    places = [int(field) for field in fields[45:49]]
    shown = [*command], [f"{name}={value}" for name, value in environment.items()]
    for start, end, words in zip(places[::2], places[1::2], shown, strict=True):
        text = b"".join(os.fsencode(word) + b"\0" for word in words)[: end - start - 1]
        ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def _forget_signals() -> None:
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    # As in a terminal. A shell has the processes that it starts in the background ignore this signal.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@functools.cache  # forks of the first process inherit the patch and this cache
def _break_ranks(how: str) -> None:
    getattr(importlib.import_module("kevlar_testing.e2e.broken_ranks"), how)()


def _run(command: Sequence[str]) -> NoReturn:
    """As `python -m module` or `python path` would, to the end of the process."""
    if how := os.environ.get(BROKEN):
        _break_ranks(how)
    gc.freeze()  # never finalize objects inherited from the parent
    gc.enable()
    sys.path[:0] = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path not in ("", *sys.path)]
    status = 0
    try:
        if command[1] == "-m":
            sys.argv = list(command[2:])
            sys.modules.pop(command[2], None)  # it is to be __main__ alone
            runpy.run_module(command[2], run_name="__main__", alter_sys=True)
        else:
            # Not runpy.run_path: it drops the program's globals before its threads and exit handlers have run.
            sys.argv = list(command[1:])
            path = Path(command[1]).resolve()
            sys.path.insert(0, str(path.parent))
            main = sys.modules["__main__"] = types.ModuleType("__main__")
            main.__file__ = str(path)
            exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), main.__dict__)
    except SystemExit as end:
        if isinstance(end.code, int):
            status = end.code
        elif end.code is not None:
            print(end.code, file=sys.stderr)
            status = 1
    except BaseException:
        sys.excepthook(*sys.exc_info())
        status = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _leave_host(network: int) -> None:
    """Enter pytest's network namespace, if a test has started this process on one of its hosts."""
    if os.readlink("/proc/self/ns/net") != os.readlink(f"/proc/self/fd/{network}"):
        _enter(network)
    os.close(network)


def _enter(network: int) -> None:
    if ctypes.CDLL(None).setns(network, _CLONE_NEWNET):
        raise OSError("cannot enter the network")


def _import_all_and_serve(channel: socket.socket) -> None:
    gc.disable()
    _import_all()
    from sglang_kevlar import engine
    from sglang_kevlar.runtime.launcher import embedded as started
    from sglang_kevlar.runtime.processes import process

    engine.subprocess = process.subprocess = started.subprocess = _Subprocess  # type: ignore[assignment]
    gc.collect()
    gc.freeze()
    _serve(channel)


def become_origin() -> None:
    channel = socket.socket(fileno=os.dup(1))
    os.dup2(2, 1)
    _import_all_and_serve(channel)


def main() -> None:
    from sglang_cpu import torchvision_shim

    torchvision_shim.install_on_import()  # as a file beside torchvision does, where it was installed for SGLang
    _leave_host(int(sys.argv[3]))
    # Its first call locates the command line, which a fork overwrites.
    setproctitle.getproctitle()
    channel = socket.socket(fileno=int(sys.argv[1]))
    channel.set_inheritable(False)
    imported = Imported(int(sys.argv[2]))
    if imported is Imported.ALL:
        _import_all_and_serve(channel)
        return
    gc.disable()
    for library in _SUPERVISION if imported is Imported.SUPERVISION else _LIBRARIES:
        importlib.import_module(library)
    assert "sglang" not in sys.modules
    if imported is Imported.SUPERVISION:
        from sglang_kevlar.runtime.launcher import embedded as started
        from sglang_kevlar.runtime.processes import process

        assert "torch" not in sys.modules
        # The fakes that tests start in place of the real modules.
        MODULES.update(("fake_template", "fake_member", "fake_launcher_child"))
        process.subprocess = started.subprocess = _Subprocess  # type: ignore[assignment]
    gc.collect()
    gc.freeze()
    _serve(channel)

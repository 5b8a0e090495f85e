"""``python -m sglang_kevlar.runtime.supervisor.forkserver``: imports SGLang once, and forks the members of a group.

Importing SGLang takes most of the time of a restart. The fork server does only that and then waits, so a fork can begin
its work immediately. This requires that the process has no second thread and no child, and has not initialized CUDA.
Otherwise it reports why, and the supervisor starts members cold.

The supervisor sends ``{"module": "...", "argv": [...]}`` over a socket, with four file descriptors: the member's
standard error, the socket for its stacks, the pipe for its status messages, and the pipe for its orders. The reply is
``{"pid": N}`` or ``{"error": "..."}``. The member's parent exits immediately, so that the supervisor adopts the member
(`runtime.processes.linux.adopt_orphans`). The member then waits for one byte in the pipe of orders. If the pipe
closes instead, the supervisor does not know of the member, which exits.
"""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import children, die_with_parent

if __name__ == "__main__":
    die_with_parent()

import argparse
import contextlib
import gc
import importlib
import json
import os
import socket
import sys
from typing import Literal, NoReturn

from sglang_cpu import cgroups
from sglang_kevlar.config.plan import Paths, group_plan
from sglang_kevlar.runtime.processes.shutdown import outlast_drain

#: the size limit of a message in bytes, and how many file descriptors come with a request
MAX_MESSAGE_BYTES = 1 << 16
DESCRIPTORS = 4
#: The environment variable with the members' value of OMP_NUM_THREADS, or "" if they have none.
OMP_ENV = "SGLANG_KEVLAR_OMP_NUM_THREADS"
#: Threads do not survive a fork, so these variables keep imports from starting any. torch would start a pool. So would
#: the memory allocator of Arrow, which Transformers imports if it is installed.
ARROW = {"JE_ARROW_MALLOC_CONF": "background_thread:false"}
TORCH = {"OMP_NUM_THREADS": "1"}
#: the modules that a member may run, each with ``preload`` and ``main``, and their roles in the check of SGLang
MEMBERS = ("sglang_kevlar.entrypoints.rank", "sglang_kevlar.entrypoints.detokenizer")
ROLES: tuple[Literal["rank", "detokenizer"], ...] = ("rank", "detokenizer")


def why_not_forkable() -> str | None:
    """Why a fork of this process would not work, or None if it would."""
    if threads := _other_threads():
        return f"the imports have started {len(threads)} threads: {', '.join(threads)}"
    if started := children(os.getpid()):
        return f"the imports have started {len(started)} processes"
    if driver := [name for name in _open_files() if name.startswith(("/dev/nvidia-uvm", "/dev/kfd"))]:
        return f"the imports have initialised the GPU driver ({driver[0]} is open)"
    return None


def _other_threads() -> list[str]:
    names = []
    for thread in os.listdir("/proc/self/task"):
        if int(thread) != os.getpid():
            ended = contextlib.suppress(FileNotFoundError, ProcessLookupError)
            with ended, open(f"/proc/self/task/{thread}/comm", encoding="utf-8") as file:
                names.append(file.read().strip())
    return sorted(names)


def _open_files() -> list[str]:
    names = []
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # this was the descriptor with which the directory was listed
            names.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return names


def serve(channel: socket.socket) -> None:
    """Report whether this process can be forked. Then fork a member for each request, until the supervisor exits."""
    gc.collect()
    gc.freeze()  # in each fork, the garbage collector would write to all these objects, and so copy their memory
    gc.enable()
    reason = why_not_forkable()
    channel.send(json.dumps({"unfit": reason} if reason else {"ready": True}).encode())
    while reason is None:
        data, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE_BYTES, DESCRIPTORS)
        if not data:
            return
        try:
            reply: dict[str, object] = {"pid": _fork(channel, data, descriptors)}
        except Exception as error:
            reply = {"error": f"{type(error).__name__}: {error}"}
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        channel.send(json.dumps(reply).encode())


def _fork(channel: socket.socket, data: bytes, descriptors: list[int]) -> int:
    """Fork a member. Returns its pid. The member is a child of the supervisor when this returns."""
    request = json.loads(data)
    module, argv = request["module"], list(request["argv"])
    if module not in MEMBERS:
        raise ValueError(f"{module} is no member of a group")
    if len(descriptors) != DESCRIPTORS:
        raise ValueError(f"{len(descriptors)} descriptors instead of {DESCRIPTORS}")
    reader, writer = os.pipe()
    intermediate = os.fork()
    if intermediate == 0:
        # This process forks the member and exits, so that the supervisor adopts the member.
        try:
            member = os.fork()
            if member == 0:
                os.close(reader)
                os.close(writer)
                channel.close()
                _become(module, argv, *descriptors)
            os.write(writer, str(member).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as pipe:
        pid = pipe.read()
    os.waitpid(intermediate, 0)
    if not pid:
        raise OSError("the fork failed")
    return int(pid)


def _become(module: str, argv: list[str], stderr: int, stacks: int, ready: int, orders: int) -> NoReturn:
    """Run ``module`` in this process, as if Python had been started with it, and then exit."""
    status = 1
    try:
        os.setsid()
        os.dup2(stderr, 2)
        os.close(stderr)
        if not os.read(orders, 1):
            os._exit(1)
        die_with_parent()
        _restore_threads()
        sys.argv = [module, *argv, "--stacks-fd", str(stacks), "--ready-fd", str(ready), "--orders-fd", str(orders)]
        importlib.import_module(module).main()
        status = 0
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stderr.flush()
        os._exit(status)


def _restore_threads() -> None:
    """Set the number of threads to compute with: the supervisor's ``OMP_NUM_THREADS``, or else the number of cores."""
    wanted = os.environ.pop(OMP_ENV)
    if wanted:
        os.environ["OMP_NUM_THREADS"] = wanted
    else:
        os.environ.pop("OMP_NUM_THREADS", None)
    first = wanted.partition(",")[0].strip()
    if (torch := sys.modules.get("torch")) is not None:
        torch.set_num_threads(int(first) if first.isdecimal() and int(first) else cgroups.cores())


def _import_the_rest() -> None:
    """Import everything else that members import until they are ready."""
    from sglang.srt.managers import scheduler  # noqa: F401
    from sglang.srt.models import registry  # noqa: F401  (every model class)

    from sglang_kevlar.runtime.bootstrap import check_upstream
    from sglang_kevlar.upstream.releases import UpstreamMismatchError

    for module in MEMBERS:
        importlib.import_module(module).preload()
    for role in ROLES:
        # If the check fails, the member repeats it and reports what has changed.
        with contextlib.suppress(UpstreamMismatchError):
            check_upstream(role)
    # `torch.compile` imports this at its first call, and every model worker calls it.
    importlib.import_module("torch._inductor.compile_fx")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--group", type=int, default=0)
    parser.add_argument("--channel-fd", type=int, required=True)
    args = parser.parse_args()
    gc.disable()  # imports make no garbage, but collections would take a third of their time
    channel = socket.socket(fileno=args.channel_fd)
    channel.set_inheritable(False)
    plan = group_plan(Paths(args.run_dir), args.group)

    from sglang_kevlar.runtime.supervisor import cuda_probe

    with cuda_probe.from_a_child():
        from sglang_kevlar.runtime.bootstrap import import_upstream

        import_upstream(plan)
        _import_the_rest()
    outlast_drain(Paths(args.run_dir))  # a rank may crash during a drain
    serve(channel)


if __name__ == "__main__":
    main()

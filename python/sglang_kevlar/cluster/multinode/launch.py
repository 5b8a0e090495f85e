"""SGLang's own command for a multi-node model: ``launch_server --nnodes --node-rank --dist-init-addr``.

Each host runs the same command, except for ``--node-rank``. The hosts become one worker group, which joins a frontend
on the first host, as with `launch_worker_group --nnodes`.
"""

from __future__ import annotations

import os
import re
import select
import signal
import sys
from collections.abc import Sequence

from sglang_kevlar.cluster.join_config import node_args
from sglang_kevlar.config import address_flags, cli, command_help, given_flags, keys
from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.config.flag_table import FLEET_ENVIRONMENT
from sglang_kevlar.config.plan import SINGLE_GROUP_HOLD_TIMEOUT_S, NodeArgs, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.runtime.launcher import signals
from sglang_kevlar.runtime.launcher.output import log
from sglang_kevlar.runtime.processes.process import Child, describe_exit, reap_adopted, spawn
from sglang_kevlar.runtime.processes.shutdown import Stage
from sglang_kevlar.runtime.processes.status import StatusReader

_FLAGS = ("--nnodes", "--node-rank", "--dist-init-addr")
#: the flags of SGLang-Kevlar that describe this host rather than the server
_OF_HOST = ("cluster_key_file", "host_label", "advertise", "spare_gpus")
#: The frontend listens for its group on the port after that of ``--dist-init-addr``.
_NEXT_PORT = 1
#: the delay before a launch that was killed is restarted
_RESTART_DELAY_S = 1.0
_PYTHON = (sys.executable, "-m")


class LaunchesTogether:
    """Runs several launches as one server: a frontend, and the group that joins it.

    Each launch cleans up after itself, and exits when this process does. A launch that exits by itself stops all
    others. If it has given up (--give-up-after), their requests fail at once. A launch that was killed is restarted.
    """

    def __init__(self, launches: Sequence[tuple[str, Sequence[str]]]) -> None:
        """``launches``: the name of each, with its module and arguments. They are stopped one by one, in this order."""
        self._commands = {name: [*_PYTHON, *command, "--owner-pid", str(os.getpid())] for name, command in launches}
        self._running: dict[str, Child] = {}
        #: the status pipe of each running launch, which is read only when a launch exits
        self._pipes: dict[str, StatusReader] = {}
        self._due = dict.fromkeys(self._commands, 0.0)
        self._ending = False
        self._exit_status = 0
        self._signals = signals.record()

    def run(self) -> int:
        """Returns the first exit status that is not 0, or 0."""
        while self._running or not self._ending:
            self._start_due()
            self._wait()
            for name, child in list(self._running.items()):
                if (status := child.reap()) is not None:
                    del self._running[name]
                    self._on_exit(name, status)
            reap_adopted([child.pid for child in self._running.values()])
        return self._exit_status

    def _start_due(self) -> None:
        for name, due in list(self._due.items()):
            if not self._ending and clock.monotonic() >= due:
                del self._due[name]
                pipe = self._pipes[name] = StatusReader()
                command = [*self._commands[name], "--status-fd", str(pipe.writer)]
                self._running[name] = spawn(name, command, pass_fds=[pipe.writer])
                os.close(pipe.writer)

    def _wait(self) -> None:
        left = min(self._due.values(), default=float("inf")) - clock.monotonic()
        ready, _, _ = select.select([self._signals], [], [], None if left == float("inf") else max(0.0, left))
        for number in filter(_terminates, self._signals.recv(64) if ready else b""):
            self._end_next(number)  # the launch knows what a repeated signal means

    def _on_exit(self, name: str, status: int) -> None:
        pipe = self._pipes.pop(name)
        for message in pipe.read():
            if message.get("has_given_up"):
                self._cut_drains(str(message["cause"]))
        pipe.close()
        if status < 0 and not self._ending:
            log(f"{name} {describe_exit(status)}; next start in {_RESTART_DELAY_S:g} s")
            self._due[name] = clock.monotonic() + _RESTART_DELAY_S
            return
        self._exit_status = self._exit_status or max(0, status)
        self._end_next()

    def _cut_drains(self, cause: str) -> None:
        for pipe in self._pipes.values():
            for message in pipe.read():
                if message["status"] == "prepared":
                    Stage.CUT.begin(Paths(str(message["run_dir"])), cause)

    def _end_next(self, number: int = signal.SIGTERM) -> None:
        """Send a signal to the first launch that still runs. The next one follows when it has exited."""
        self._ending = True
        self._due.clear()
        for name in self._commands:
            if (child := self._running.get(name)) is not None:
                child.signal(number if number == signal.SIGINT else signal.SIGTERM)
                return


def _terminates(number: int) -> bool:
    return number != signal.SIGCHLD and not signals.is_ignored(number)


def split(argv: Sequence[str]) -> tuple[NodeArgs | None, list[str]]:
    """The place of this host among the nodes, and the other arguments. None: the model is on this host alone.

    Exits with 2 and a message that names the flag if a value is wrong.
    """
    if "--stock" in argv or command_help.is_requested(argv):
        return None, list(argv)
    ours, rest = cli.separate(argv, dict.fromkeys(_FLAGS, True))
    parser = cli.FlagParser(cli.PROG)
    parser.add_argument("--nnodes", type=int, default=1)
    parser.add_argument("--node-rank", type=int, default=0)
    parser.add_argument("--dist-init-addr")
    given = parser.parse_args(ours)
    return node_args(parser, given.nnodes, given.node_rank, given.dist_init_addr), list(rest)


def run(node: NodeArgs, argv: Sequence[str]) -> int:
    """Run this host's launches until they exit. ``argv``: all flags but the node flags. Returns the exit status."""
    members = launches(node, argv)
    # The group's launch decides when to give up, and takes no --fleet.
    kevlar, _ = cli.split_args(argv, given_flags.in_file(argv))
    os.environ[FLEET_ENVIRONMENT] = "on" if kevlar.in_fleet else "off"
    return LaunchesTogether(members).run()


def launches(node: NodeArgs, argv: Sequence[str]) -> list[tuple[str, list[str]]]:
    """What runs on this host: name, module and arguments. Exits with 2 if the flags cannot work."""
    whole = given_flags.with_file(argv)
    kevlar, theirs = cli.split_args(argv, given_flags.in_file(argv))
    host, port = address_flags.address(node.head)
    at = kevlar.listen or join_address(host, port + _NEXT_PORT)
    if "worker_groups" not in cli.left_open(whole) and kevlar.worker_groups != 1:
        cli.refuse("argument --nnodes: all hosts together are one worker group; leave --worker-groups out")
    _check_key(kevlar.cluster_key_file, node.head)
    ours, _ = cli.separate(whole, cli.options(type(kevlar).__struct_fields__))
    of_host, _ = cli.separate(ours, cli.options(_OF_HOST))
    name = re.sub(r"[^A-Za-z0-9.-]", "-", f"nodes-{host}-{port}")[:64]
    join = ["sglang_kevlar.cluster.join", "--join", at, "--name", name, *node.flags(), *of_host]
    if kevlar.listen is not None or kevlar.worker_urls:
        join += ["--give-up-after", "0"]  # the group's exit would end a frontend that has other workers
    if node.rank > 0:
        # The first node supplies the common flags. SGLang's are passed too, so that a difference is an error.
        return [("worker group", [*join, *theirs])]
    server = ["sglang_kevlar.entrypoints.launcher", *ours, "--worker-groups", "0", *theirs]
    if kevlar.listen is None:
        server += ["--listen", at]
    if "hold_timeout" in cli.left_open(whole):
        server += ["--hold-timeout", f"{SINGLE_GROUP_HOLD_TIMEOUT_S:g}"]
    return [("frontend", server), ("worker group", join)]


def _check_key(key_file: str | None, head: str) -> None:
    if cli.key_problem(key_file, "--dist-init-addr", head) is None:
        return
    try:
        keys.load(key_file)
    except keys.ClusterKeyError as error:
        cli.refuse(f"argument --cluster-key-file: {error}")
    cli.refuse(
        "argument --nnodes: the hosts need a key in common, by which they know and trust each other. Type this on each "
        "of them first (the key is a new one):\n\n"
        f"  export {keys.ENVIRONMENT}='{keys.generate()}'\n"
    )

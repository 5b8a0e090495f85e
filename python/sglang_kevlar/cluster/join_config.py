"""The command line of `launch_worker_group`: which frontends to join, and which of their settings to override."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec

from sglang_kevlar.config import address_flags, cli, command_help, deleted_settings
from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.flag_table import FLAGS
from sglang_kevlar.config.plan import KevlarArgs, NodeArgs

PROG = "python -m sglang_kevlar.launch_worker_group"

HELP = command_help.CommandHelp(
    usage=f"{PROG} --join HOST:PORT [flags]\n       sglang-kevlar worker-group --join HOST:PORT [flags]",
    description="Run one replica (worker group) on this host for a server on another host. The model and SGLang's "
    "flags default to the server's.",
    common_flags={
        "--join HOST:PORT,...": "The --listen address of each frontend.",
        "--cluster-key-file PATH": "File with the cluster's secret key. Default: the key in SGLANG_KEVLAR_CLUSTER_KEY.",
        "--name NAME": "Unique name, by which frontends recognize the group after a restart.",
        "--standby": "Serve only in place of an unavailable group.",
        "--prefill": "Be a prefill worker (PD disaggregation).",
        "--nnodes N": "Number of nodes in the group. Default: 1.",
        "--node-rank R": "Index of this node, starting at 0.",
        "--dist-init-addr HOST:PORT": "Address of node 0, with a free port.",
        "--spare": "With --nnodes: keep this node idle until it replaces a lost node.",
        "--host-label NAME": "Failure domain. Default: the hostname.",
        "--advertise ADDRESS": "Address at which other hosts reach this one.",
        "--drain-timeout SECONDS": "How long requests may run after SIGTERM.",
        "--model-path MODEL": "The model's directory on this host.",
        "--base-gpu-id N": "First GPU of this group.",
        cli.DRY_RUN: "Check the flags, say what would start, and exit.",
    },
    example=["sglang-kevlar worker-group --join 10.0.0.1:31000 --name node-b \\", "    --cluster-key-file cluster.key"],
    other_flags="all flags of this command",
)

#: Fields of ``KevlarArgs`` that this command accepts.
_ACCEPTED = tuple(name for name, flag in FLAGS.items() if flag.remote != "rejected")
#: The accepted fields that default to the frontend's value.
_INHERITED = tuple(name for name, flag in FLAGS.items() if flag.remote == "inherited")
#: SGLang's flags for a multi-node group.
_NODE_OPTIONS = ("--nnodes", "--node-rank", "--dist-init-addr")


class JoinFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The validated flags of a remote worker group."""

    frontends: list[str]
    name: str | None = None
    standby: bool = False
    #: Whether the group is a prefill worker.
    prefill: bool = False
    #: None for a single-node group.
    node: NodeArgs | None = None
    cloud_notices: str | None = None
    #: Whether this node belongs to no group until it replaces a lost node.
    spare: bool = False
    #: The fields of ``KevlarArgs`` that were given on the command line.
    given: dict[str, Any]

    def settings(self, frontend_settings: dict[str, object]) -> KevlarArgs:
        """The settings of this launch, given the frontend's. Raises msgspec.ValidationError."""
        inherited = {name: frontend_settings[name] for name in _INHERITED if name in frontend_settings}
        own = {"worker_groups": 1, "standby_groups": int(self.standby), "prefill_groups": int(self.prefill)}
        return msgspec.convert({**inherited, **self.given, **own}, KevlarArgs)


def split_args(argv: Sequence[str], in_file: Sequence[str] = ()) -> tuple[JoinFlags, list[str]]:
    """Our flags, validated, and the remaining arguments (SGLang's) in their original order.

    Exits with 0 after the help, and with 2 for an invalid value. ``in_file``: as for `config.cli.split_args`.
    """
    options = cli.options(_ACCEPTED) | {"--join": True, "--name": True, "--standby": False}
    options |= {"--prefill": False, "--spare": False, "--cloud-notices": True, **dict.fromkeys(_NODE_OPTIONS, True)}
    options |= deleted_settings.OPTIONS
    ours, theirs = cli.separate(argv, options)
    parser = cli.FlagParser(PROG, "--join HOST:PORT [flags]")
    group = parser.add_argument_group(
        cli.GROUP_TITLE,
        "Run one worker group on this host for a server on another host. --run-dir, --cluster-key-file, --host-label, "
        "--advertise, --spare-gpus and --drain-timeout are specific to this host. Every other flag, including "
        "SGLang's, defaults to the server's value.",
    )
    group.add_argument(
        "--join",
        required=True,
        metavar="HOST:PORT[,HOST:PORT]",
        help="The --listen addresses of the frontends, in the same order for all groups. The first connected frontend "
        "controls weights, adapters and caches. A name with several addresses, such as a headless Kubernetes Service, "
        "stands for a frontend at each address and is re-resolved periodically.",
    )
    group.add_argument(
        "--name",
        help="Name of the group, unique in the cluster. Frontends recognize a restarted group by its name. "
        "Default: the host label plus a random suffix.",
    )
    group.add_argument("--standby", action="store_true", help="Stay idle, unless another group is unavailable.")
    group.add_argument(
        "--prefill",
        action="store_true",
        help="Make this group a prefill worker, as the server's --prefill-groups does. Other groups receive the KV "
        "cache from it and decode.",
    )
    group.add_argument(
        "--cloud-notices",
        metavar="CLOUD=URL",
        help="Poll the instance metadata service of aws, google or azure at this URL for spot preemption notices, and "
        "migrate the group's requests before the machine is reclaimed. Default: no polling.",
    )
    group.add_argument(
        "--nnodes",
        type=int,
        default=1,
        metavar="N",
        help="Number of nodes in the group. Each runs the same command except for --node-rank.",
    )
    group.add_argument("--node-rank", type=int, metavar="R", help="Index of this node, starting at 0.")
    group.add_argument(
        "--dist-init-addr",
        metavar="HOST:PORT",
        help="Address of node 0 that the other nodes can reach, with a free port.",
    )
    group.add_argument(
        "--spare",
        action="store_true",
        help="With --nnodes, in place of --node-rank and --dist-init-addr: keep this node idle until it replaces a "
        "lost node of any group.",
    )
    cli.add_settings(group, _ACCEPTED, defaults=False)
    cli.add_dry_run(group)
    if command_help.is_requested(theirs):
        HELP.print(theirs, lambda: print(f"{parser.format_help()}\nFor SGLang's flags: {cli.PROG} --help-all"))
        raise SystemExit(0)
    values = cli.parse_settings(parser, [*cli.separate(in_file, options)[0], *ours])
    frontends = [at.strip() for at in values.pop("join").split(",")]
    name, standby, prefill = values.pop("name"), values.pop("standby"), values.pop("prefill")
    notices = values.pop("cloud_notices")
    if notices is not None and not re.fullmatch(r"(aws|google|azure)=http://[^/\s]+", notices):
        parser.error(f"argument --cloud-notices: must be {{aws,google,azure}}=http://HOST, got {notices!r}")
    count, rank, head = (values.pop(flag) for flag in ("nnodes", "node_rank", "dist_init_addr"))
    if standby and prefill:
        parser.error("argument --prefill: cannot be used with --standby, which takes the role of the group it replaces")
    if spare := values.pop("spare"):
        if count < 2 or rank is not None or head is not None:
            parser.error(
                "argument --spare: needs --nnodes, without --node-rank and --dist-init-addr; see also --standby"
            )
        rank, head = 1, frontends[0]  # for SGLang's checks of flags only; no rank starts with these
    if count == 1 and (rank not in (None, 0) or head is not None):
        parser.error("argument --nnodes: --node-rank and --dist-init-addr require --nnodes greater than 1")
    node, key_file = node_args(parser, count, rank, head), values.get("cluster_key_file")
    problem = _problem(frontends, name, values)
    if problem or (node and (problem := cli.key_problem(key_file, "--dist-init-addr", node.head))):
        parser.error(problem)
    flags = JoinFlags(
        frontends=frontends,
        name=name,
        standby=standby,
        prefill=prefill,
        node=node,
        cloud_notices=notices,
        spare=spare,
        given=values,
    )
    return flags, theirs


def node_args(parser: cli.FlagParser, count: int, rank: int | None, head: str | None) -> NodeArgs | None:
    """This host's position in a multi-node group, or None for a single node. Exits with 2 for an invalid value."""
    if count < 1:
        parser.error(f"argument --nnodes: must be at least 1, got {count}")
    if count == 1:
        return None
    if rank is None or head is None:
        parser.error(f"argument --nnodes: {count} nodes need --node-rank and --dist-init-addr")
    if not 0 <= rank < count:
        parser.error(f"argument --node-rank: must be 0 to {count - 1}, got {rank}")
    if message := address_flags.usable_address(head):
        parser.error(f"argument --dist-init-addr: {message}")
    return NodeArgs(count=count, rank=rank, head=head)


def _problem(frontends: list[str], name: str | None, given: dict[str, Any]) -> str | None:
    if len(set(frontends)) != len(frontends) or len(frontends) > MAX_FRONTENDS:
        return f"argument --join: must be at most {MAX_FRONTENDS} frontends, without duplicates"
    for at in frontends:
        if message := address_flags.usable_address(at):
            return f"argument --join: {message}"
    if message := address_flags.usable_name(name):
        return f"argument --name: {message}"
    if problem := cli.bad_value(given):
        return problem
    for at in frontends:
        if problem := cli.key_problem(given.get("cluster_key_file"), "--join", at):
            return problem
    return None

"""The command line of `launch_worker_group`: which frontends to join, and which settings differ from theirs."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec

from sglang_kevlar.config import address_flags, cli
from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.plan import KevlarArgs, NodeArgs

PROG = "python -m sglang_kevlar.launch_worker_group"

#: settings of this host; those of the frontend are not used
_OWN = ("run_dir", "cluster_key_file", "host_label", "advertise", "drain_timeout")
#: settings that the frontend gives, unless they are given here
_TAKEN = (
    "stop_grace",
    "hang_timeout",
    "hang_per_ktoken",
    "start_timeout",
    "warm_start",
    "reform",
    "keep_kv",
    "spare_ranks",
    "next_epoch",
    "restart_backoff",
    "restart_backoff_max",
    "control_timeout",
    "shadow_memory",
    "shadow_min_context",
    "shadow_bandwidth",
    "shadow_transport",
    "shadow_audit",
    "allow_chaos",
    "lease",
)
#: flags of SGLang for a group on several hosts
_NODE = ("--nnodes", "--node-rank", "--dist-init-addr")


class JoinFlags(msgspec.Struct, frozen=True, kw_only=True):
    frontends: list[str]
    name: str | None = None
    standby: bool = False
    #: whether the group computes prompts for others
    prefill: bool = False
    #: None: the whole group is on this host
    node: NodeArgs | None = None
    cloud_notices: str | None = None
    #: fields of ``KevlarArgs`` that were given on the command line
    given: dict[str, Any]

    def settings(self, there: dict[str, object]) -> KevlarArgs:
        """The settings of the launch. ``there``: those of the frontend. Raises msgspec.ValidationError."""
        taken = {name: there[name] for name in _TAKEN if name in there}
        own = {"worker_groups": 1, "standby_groups": int(self.standby), "prefill_groups": int(self.prefill)}
        return msgspec.convert({**taken, **self.given, **own}, KevlarArgs)


def split_args(argv: Sequence[str], in_file: Sequence[str] = ()) -> tuple[JoinFlags, list[str]]:
    """Our flags, validated, and the rest, which is SGLang's, in its order. Exits 0 with help, 2 with what is wrong.

    ``in_file``: as for `config.split_args`.
    """
    options = cli.options((*_OWN, *_TAKEN)) | {"--join": True, "--name": True, "--standby": False}
    options |= {"--prefill": False, "--cloud-notices": True, **dict.fromkeys(_NODE, True)}
    ours, theirs = cli.separate(argv, options)
    parser = cli.FlagParser(PROG, "--join HOST:PORT [flags]")
    group = parser.add_argument_group(
        cli.GROUP_TITLE,
        "One worker group on this host, for a server on another one. --run-dir, --cluster-key-file, --host-label, "
        "--advertise and --drain-timeout are this host's own. Any other flag that is not given, SGLang's included, has "
        "the server's value.",
    )
    group.add_argument(
        "--join",
        required=not any(token in ("-h", "--help") for token in theirs),
        metavar="HOST:PORT[,HOST:PORT]",
        help="Where frontends listen, in the same order for all groups. The first that is connected changes weights, "
        "adapters and caches. A name with several addresses, such as a headless Service of Kubernetes, stands for a "
        "frontend at each, and is looked up again.",
    )
    group.add_argument(
        "--name",
        help="Name of the group, the only one in the cluster. Frontends know a group that is started again by it. "
        "Default: the label of this host and a random end.",
    )
    group.add_argument("--standby", action="store_true", help="The group serves only in place of one that does not.")
    group.add_argument(
        "--prefill",
        action="store_true",
        help="The group computes prompts. Others get the KV from it and go on with the answers, as with the server's "
        "--prefill-groups.",
    )
    group.add_argument(
        "--cloud-notices",
        metavar="CLOUD=URL",
        help="Ask aws, google or azure, at the address of its instance metadata, whether it is about to take this "
        "machine back. The group's requests then move in time. Default: nobody is asked.",
    )
    group.add_argument(
        "--nnodes",
        type=int,
        default=1,
        metavar="N",
        help="How many hosts the group is on. Each runs the same command but for --node-rank.",
    )
    group.add_argument("--node-rank", type=int, metavar="R", help="Which of these hosts this is. 0 is the first.")
    group.add_argument(
        "--dist-init-addr",
        metavar="HOST:PORT",
        help="An address of the first host that the others reach, with a free port.",
    )
    cli.add_settings(group, (*_OWN, *_TAKEN), defaults=False)
    if any(token in ("-h", "--help") for token in theirs):
        print(parser.format_help() + "\nFlags of SGLang: python -m sglang_kevlar.launch_server --help")
        raise SystemExit(0)
    values = vars(parser.parse_args([*cli.separate(in_file, options)[0], *ours]))
    frontends = [at.strip() for at in values.pop("join").split(",")]
    name, standby, prefill = values.pop("name"), values.pop("standby"), values.pop("prefill")
    notices = values.pop("cloud_notices")
    if notices is not None and not re.fullmatch(r"(aws|google|azure)=http://[^/\s]+", notices):
        parser.error(f"argument --cloud-notices: must be aws, google or azure, and =http://HOST, got {notices!r}")
    count, rank, head = (values.pop(flag) for flag in ("nnodes", "node_rank", "dist_init_addr"))
    if standby and prefill:
        parser.error("argument --prefill: a --standby takes the work of the group that it stands in for")
    if count == 1 and (rank not in (None, 0) or head is not None):
        parser.error("argument --nnodes: --node-rank and --dist-init-addr are for a group on several hosts")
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
        given=values,
    )
    return flags, theirs


def node_args(parser: cli.FlagParser, count: int, rank: int | None, head: str | None) -> NodeArgs | None:
    """The place of this host among the nodes. None: the whole group is here. Exits with 2 if a value is wrong."""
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
        return f"argument --join: must be at most {MAX_FRONTENDS} frontends, each once"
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

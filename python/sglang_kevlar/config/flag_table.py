"""What each flag of SGLang-Kevlar means, and which values it takes. `config` makes a parser of that."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from sglang_kevlar.config import address_flags

#: the same as `cluster.keys.ENVIRONMENT`, without importing that module, which needs ZMQ
KEY_ENVIRONMENT = "SGLANG_KEVLAR_CLUSTER_KEY"


class Flag(msgspec.Struct, frozen=True):
    help: str
    #: returns what is wrong with a value, or None; the parser knows what is not of the type of the field
    check: Callable[[Any], str | None] = lambda _: None
    metavar: str = ""
    #: the default in words; empty if it is that of the field in ``KevlarArgs``
    otherwise: str = ""
    #: of a flag with several values, what makes each of the text
    each: Callable[[str], str] = str


def at_least(minimum: int) -> Callable[[Any], str | None]:
    return lambda value: None if value >= minimum else f"must be at least {minimum}, got {value}"


def _positive(value: float) -> str | None:
    return None if 0 < value < float("inf") else f"must be a positive number of seconds, got {value}"


def _not_negative(value: float) -> str | None:
    return None if 0 <= value < float("inf") else f"must be a number of seconds and not negative, got {value}"


def _not_negative_number(value: float) -> str | None:
    return None if 0 <= value < float("inf") else f"must be a number and not negative, got {value}"


def _labels(values: Sequence[str]) -> str | None:
    return next((f"must be KEY=VALUE, got {each!r}" for each in values if "=" not in each), None)


def _share(value: float | None) -> str | None:
    return None if value is None or 0 <= value <= 1 else f"must be between 0 and 1, got {value}"


def _usable_lease(value: float) -> str | None:
    return None if 0.5 <= value <= 600 else f"must be between 0.5 and 600 seconds, got {value}"


def _admin_host(value: str) -> str | None:
    return None if value else "must not be empty; 0.0.0.0 is all addresses"


def _not_empty(value: str | None) -> str | None:
    return "must not be empty" if value == "" else None


def port(value: int) -> str | None:
    return None if 0 <= value < 65536 else f"must be 0 to 65535, got {value}"


def _readable(value: str | None) -> str | None:
    return None if value is None or os.access(value, os.R_OK) else f"cannot read {value!r}"


def url(text: str) -> str:
    try:
        return address_flags.worker_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


FLAGS: dict[str, Flag] = {
    "worker_groups": Flag(
        "Copies of the model that this host runs, standbys included. Each takes --tp-size x --pp-size devices. "
        "With 1, the requests of a dead group wait until it is back. With 0, which needs --listen or --worker-urls, "
        "this host runs none.",
        at_least(0),
        otherwise="as many as there is room for, 2 at most",
    ),
    "standby_groups": Flag(
        "How many of the worker groups only stand by. A standby gets requests when another group is lost.", at_least(0)
    ),
    "prefill_groups": Flag(
        "How many of the worker groups compute prompts. The others get the KV from them and go on with the answers. "
        "If all groups of one kind are lost, the others do their work. 0: each group does both.",
        at_least(0),
    ),
    "run_dir": Flag(
        "Private directory for sockets and state. The server removes it at the end. Default: a new one under the "
        "temporary directory.",
        _not_empty,
    ),
    "drain_timeout": Flag(
        "How long answers may go on after SIGTERM. The server takes no new requests then, and ends with its last "
        "answer. What takes longer ends with an error that tells clients to ask again. A group that has joined a "
        "server ends when other groups have taken its requests.",
        _not_negative,
    ),
    "stop_grace": Flag(
        "A group is lost when one of its processes has been stopped (SIGSTOP) for this long.", _positive
    ),
    "hang_timeout": Flag(
        "A group is lost when a forward pass takes longer than this plus --hang-per-ktoken for each 1,000 tokens "
        "of its batch, or when the loop of an idle rank or of the detokenizer has not turned for this long. A frontend "
        "whose event loop has not turned for this long, and for 10 s at least, is replaced. Who uses a CPU or waits "
        "for one gets up to four times as long.",
        _positive,
    ),
    "hang_per_ktoken": Flag("Seconds that each 1,000 tokens of a batch add to --hang-timeout.", _not_negative),
    "start_timeout": Flag("A group that is not ready after this long is started again.", _positive),
    "hold_timeout": Flag(
        "How long a request waits when no group can take it. It then gets 503 with Retry-After, or an error event "
        "if its stream has begun.",
        _not_negative,
        otherwise="60; 600 where there is only one group",
    ),
    "hold_queue": Flag("How many requests may wait for a group. Further ones get 503 at once.", at_least(0)),
    "max_redirects": Flag(
        "How often a request may be moved because its group was lost. Moves for maintenance do not count.", at_least(0)
    ),
    "poison_deaths": Flag(
        "A request is refused when this many groups died under it with no token delivered in between, and no other "
        "request could be the cause of the last death.",
        at_least(1),
    ),
    "error_budget": Flag(
        "A group is lost after it failed this many requests within --error-window that another group then answered. "
        "Requests of one call, or with the same prompt, count once.",
        at_least(1),
    ),
    "error_window": Flag("Seconds over which --error-budget counts.", _positive),
    "warm_start": Flag(
        "auto: each group keeps a process that has imported SGLang, and forks its ranks and detokenizer from it, "
        "so that a restart repeats no imports. It takes about 600 MB, most of it shared with the ranks. off: every "
        "start repeats the imports. So does auto where a fork is not possible; the log says why.",
    ),
    "reform": Flag(
        "On GPUs only. on: when a rank dies, the other ranks of its group keep their process and weights, and the "
        "group forms again around them. Not all of it was shown to work. auto, off: the group restarts as a whole. "
        "On a CPU --next-epoch is sooner.",
    ),
    "spare_ranks": Flag(
        "On GPUs with --reform on: how many ranks each group keeps ready, with weights loaded, for the place of one "
        "that dies: the first for rank 0, the second for rank 1, and so on. Each takes the memory of a shard on the "
        "same device.",
        at_least(0),
    ),
    "next_epoch": Flag(
        "Make the processes that replace a dead group's while the group serves, so that its answers go on within a "
        "moment. They share its weights and its KV cache, and take some hundred MB of their own. auto: on a CPU. "
        "on: on GPUs, too, with --keep-kv on; it ran on a simulated one only. off: they are made when the group is "
        "dead, and so is the next frontend.",
    ),
    "keep_kv": Flag(
        "Keep the KV cache of a rank when it dies. The rank that takes its place goes on with it, and groups of the "
        "same launch copy from it what moved requests need. "
        "auto: on a CPU, for models with attention over the whole context. on: on GPUs, too, with the weights; it ran "
        "on a simulated one only. off: a new rank begins without.",
    ),
    "restart_backoff": Flag(
        "Wait before the first restart of a dead group. It doubles with each further failure, and half a second "
        "follows 0. A group of this host that had delivered tokens does not wait while requests do and no other group "
        "serves.",
        _not_negative,
    ),
    "restart_backoff_max": Flag("Longest wait between two restarts of a group.", _not_negative),
    "control_timeout": Flag(
        "Deadline, in every group, for a flush, a weight update, a LoRA load and the like. A group that misses it "
        "is restarted, so allow more than the slowest weight update takes.",
        _positive,
    ),
    "journal_interval": Flag(
        "A request that does not stream reports its output each time it has this many new tokens. Tokens that it "
        "has not reported when its group is lost are computed again.",
        at_least(1),
    ),
    "shadow_memory": Flag(
        "Most host memory, in GiB, in which each rank keeps KV of another group, so that moved requests need not "
        "compute it again. It is taken as it is used. 0: no shadow. Groups of one launch need none where --keep-kv "
        "works.",
        _not_negative_number,
        "GIB",
    ),
    "shadow_min_context": Flag("Contexts with fewer tokens than this are not shadowed.", at_least(0)),
    "shadow_bandwidth": Flag(
        "Most MB/s of KV that each rank sends to its shadow. 0: no limit.", _not_negative_number, "MB_S"
    ),
    "shadow_transport": Flag(
        "How KV travels to the shadow. shm: through shared memory on one host, by TCP between hosts. tcp: always "
        "by TCP. mooncake: by Mooncake Transfer Engine (RDMA, NVLink or TCP), which is installed separately.",
    ),
    "shadow_audit": Flag(
        "Share, 0 to 1, of the requests found in the shadow whose KV is computed all the same and compared. The "
        "log and /kevlar/status have the result. Above 0, no KV is copied into a group's pool before it is needed, and "
        "groups of one launch have shadows, too.",
        _share,
        "SHARE",
    ),
    "stream_keep_alive": Flag(
        "After so much silence, a stream that has begun gets bytes that clients ignore, so that no proxy closes it "
        "while its request waits for a worker group. 0 sends none.",
        _not_negative,
    ),
    "stream_retention": Flag(
        "How long a request with an Idempotency-Key is kept after its end. While it runs, it is aborted when no "
        "client has been attached for this long.",
        _positive,
    ),
    "stream_memory": Flag(
        "Most memory, in MiB, for the bodies and responses of all requests with an Idempotency-Key.",
        at_least(1),
        "MIB",
    ),
    "media_memory": Flag(
        "Most memory, in MiB, for the images, video and audio of all running requests, as the model reads them. A "
        "megapixel takes 24 MB. Further ones get 503 with Retry-After.",
        at_least(1),
        "MIB",
    ),
    "media_device": Flag(
        "Where the frontend decodes and scales images and video. gpu: on the first GPU, as SGLang does; if that GPU "
        "fails, requests with images fail for all worker groups. auto: cpu with several worker groups, otherwise gpu.",
    ),
    "allow_chaos": Flag(
        "For staging servers: ranks take orders of python -m sglang_kevlar.chaos to raise, to hang, and to harm "
        "frames of the shadow.",
    ),
    "admin_port": Flag(
        "A port for /kevlar/ (the page, status, maintenance), /workers and /metrics, which --port then does not "
        "answer. 0: --port answers them.",
        port,
        "PORT",
    ),
    "admin_host": Flag("Address at which --admin-port listens.", _admin_host, "ADDRESS"),
    "admin_key_optional": Flag(
        "With SGLang 1.0, allow weight updates, pause and the other admin routes without --admin-api-key, as SGLang "
        "0.5 does. A server that listens only on loopback always allows them.",
    ),
    "published_weights": Flag(
        "A folder to which a trainer publishes versions of the weights. Each is loaded into one group after the other "
        "when the file `latest` names it.",
        lambda value: None if value is None or os.path.isdir(value) else f"{value!r} is no folder",
        "FOLDER",
    ),
    "trainer_members": Flag(
        "Let processes of their own be the members of a trainer's process group in place of the ranks, so that it "
        "outlives them. auto: over Gloo. on: over NCCL, too, through the host's memory; that never ran on a GPU. "
        "off: the ranks are its members.",
    ),
    "listen": Flag(
        "Where worker groups of other hosts join (python -m sglang_kevlar.launch_worker_group --join). An address "
        "that is not loopback needs a cluster key.",
        address_flags.usable_address,
        "HOST:PORT",
    ),
    "worker_urls": Flag(
        "Plain SGLang servers, of any version from 0.5.10 on, that serve beside the worker groups. When one dies, its "
        "requests go on in another one.",
        address_flags.usable_urls,
        "URL",
        each=url,
    ),
    "worker_api_key": Flag(
        "The API key that is sent to the servers of --worker-urls. Default: the one of --api-key.",
        address_flags.usable_key,
        "KEY",
    ),
    "service_discovery": Flag(
        "Find plain SGLang servers in the Kubernetes cluster of this pod: those of pods with --selector, or with "
        "--prefill-selector and --decode-selector.",
    ),
    "selector": Flag("Labels of these pods. They must have all of them.", _labels, "KEY=VALUE"),
    "prefill_selector": Flag("Labels of further pods, which compute prompts for others.", _labels, "KEY=VALUE"),
    "decode_selector": Flag("Labels of the pods that make the answers to these.", _labels, "KEY=VALUE"),
    "service_discovery_port": Flag("At which port the servers of these pods listen.", port, "PORT"),
    "service_discovery_namespace": Flag(
        "Where these pods are. Default: in all namespaces, which takes rights of the whole cluster.",
        _not_empty,
        "NAME",
    ),
    "policy": Flag(
        "Where a request goes. cache_aware: where its beginning was computed, unless that group is much busier than "
        "another one. manual: where others with its X-SMG-Routing-Key went. power_of_two: to the less busy of two that "
        "are drawn.",
    ),
    "prefill_policy": Flag(
        "The --policy by which pairs choose the server that computes a prompt. Default: --policy.",
        metavar="POLICY",
    ),
    "decode_policy": Flag(
        "The --policy by which pairs choose the server that makes the answer. Default: --policy.",
        metavar="POLICY",
    ),
    "dp_aware": Flag(
        "Choose the data-parallel rank, too, if a server of --worker-urls has several (--dp-size). It is the one that "
        "has computed the beginning of the request, unless that is much busier than another one.",
    ),
    "cache_threshold": Flag(
        "With cache_aware: which share of a prompt must be there, or the least busy group gets the request. "
        "Default: 0.3 at a router, otherwise 0.",
        _share,
        "SHARE",
    ),
    "balance_abs_threshold": Flag(
        "With cache_aware: a group is much busier than the least busy one if it has more requests than that and this "
        "together, and more than --balance-rel-threshold times as many.",
        at_least(0),
    ),
    "balance_rel_threshold": Flag("See --balance-abs-threshold.", _not_negative, "FACTOR"),
    "moved_answers": Flag(
        "What becomes of an answer whose server dies and that no other server of --worker-urls can continue exactly. "
        "any: it goes on as near as possible, and says so. exact: it ends with an error that gives the reason.",
    ),
    "ca_cert_paths": Flag(
        "Files with certificates that the servers of --worker-urls may have, beside those that this host trusts.",
        lambda values: next(filter(None, map(_readable, values)), None),
        "FILE",
    ),
    "client_cert_path": Flag("File with the certificate that the servers of --worker-urls want.", _readable, "FILE"),
    "client_key_path": Flag("File with the key to --client-cert-path.", _readable, "FILE"),
    "max_concurrent_requests": Flag(
        "How many requests a frontend has at the same time. Further ones wait. -1: no limit.",
        lambda value: None if value == -1 or value > 0 else f"must be at least 1, or -1 for no limit, got {value}",
    ),
    "queue_size": Flag("How many requests wait for --max-concurrent-requests. Further ones get 429.", at_least(0)),
    "queue_timeout_secs": Flag("A request that has waited there for this long gets 408.", _positive),
    "request_timeout_secs": Flag(
        "A request that takes longer than this ends with status 504, or with an error event. 0: no limit.",
        _not_negative,
    ),
    "max_payload_size": Flag("Most bytes of a request that generates. Larger ones get 413.", at_least(1), "BYTES"),
    "cors_allowed_origins": Flag(
        "Whose pages may use this server in a browser, such as https://example.com.",
        metavar="ORIGIN",
        otherwise="all",
    ),
    "request_id_headers": Flag(
        "Headers in which clients send the id of a request. The answer has it as x-request-id.",
        metavar="HEADER",
        otherwise="x-request-id and other usual ones at a router, none elsewhere",
    ),
    "prometheus_port": Flag("A port for /metrics alone, in plain HTTP and without a key. 0: none.", port, "PORT"),
    "prometheus_host": Flag("Address at which --prometheus-port listens.", _admin_host, "ADDRESS"),
    "log_dir": Flag("Directory for a copy of the log, which is made if it is missing.", _not_empty),
    "allow_version_skew": Flag(
        "Without effect: worker groups of another version of SGLang-Kevlar are always taken, if they speak the same "
        "protocol.",
    ),
    "lease": Flag(
        "A host of a joined group, or another frontend, is lost after this many seconds of silence.", _usable_lease
    ),
    "cluster_key_file": Flag(
        "File with the key that all members of the cluster share (python -m sglang_kevlar.cluster.keys makes one). "
        f"Only its owner may read it. Default: the key in {KEY_ENVIRONMENT}.",
        _not_empty,
    ),
    "peers": Flag(
        "All frontends that share these worker groups, this one too: the name of each, and where it listens. Give "
        "the same text to each. They go on with each other's requests that have an Idempotency-Key. One HOST:PORT "
        "stands for the frontends at all its addresses, as a headless Service of Kubernetes does, and is looked up "
        "again.",
        address_flags.usable_peers,
        "NAME=HOST:PORT,...",
    ),
    "frontend_name": Flag("Which of --peers this frontend is.", address_flags.usable_name, "NAME"),
    "host_label": Flag(
        "Label of this host. Groups with the same label may fail together, so shadows go to another label where "
        "there is one. Default: the host's name.",
        address_flags.usable_name,
        "NAME",
    ),
    "advertise": Flag(
        "Address of this host at which ranks of other hosts reach its ranks. Default: the one from which --join is "
        "reached, or that of --listen.",
        _not_empty,
        "ADDRESS",
    ),
}

"""Advertises in ``/server_info`` where all worker groups publish their KV cache events and load.

To a router, each group is one replica (`worker.replicas`), or several with data-parallel attention. SGLang counts only
the replicas of one group.
"""

from __future__ import annotations

from typing import Any

from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.disaggregation.kv_events import KVEventsConfig, resolve_load_pub_range
from sglang.srt.entrypoints import server_utils

from sglang_kevlar.upstream.adapter import http_api


def install(replicas: int) -> None:
    describe = server_utils.describe_kv_events_publisher

    def describe_all(server_args: Any) -> dict[str, Any] | None:
        described: dict[str, Any] | None = describe(server_args)
        if described is not None:
            described["dp_size"] = replicas
            args = resolving_view(server_args)
            events = KVEventsConfig.from_cli(args.kv_events_config)
            load, _ = resolve_load_pub_range(
                dp_size=replicas, load_publish_endpoint=args.load_publish_endpoint, **http_api.event_endpoints(events)
            )
            if load is not None:
                described["load_endpoint_port_base"] = load[1]
        return described

    server_utils.describe_kv_events_publisher = describe_all

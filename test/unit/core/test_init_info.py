"""A replica's first message, between its dictionary and its struct."""

from __future__ import annotations

import msgspec

from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.queue_rules import QueueRules


def test_fields_travel_beside_sglangs_keys_under_the_names_that_other_hosts_read() -> None:
    info = InitInfo(is_prefill=True, has_weight_daemons=True, queue_rules=QueueRules(1), switches={"a": Switch("on")})
    sent = msgspec.json.decode(msgspec.json.encode(info.added_to({"status": "ready"})))
    assert (sent["status"], sent["for_prompts"], sent["weight-daemons"]) == ("ready", True, True)
    assert "kv_source" not in sent and "kept_changes" not in sent
    assert InitInfo.read(sent) == info


def test_a_field_of_the_wrong_type_costs_no_other_field() -> None:
    assert InitInfo.read({"switches": "some", "request_places": 4}) == InitInfo(request_places=4)

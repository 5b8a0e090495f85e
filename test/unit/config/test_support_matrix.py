"""The support matrix covers every SGLang flag, and each refusal names its flag."""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar import recommended
from sglang_kevlar.config import support_matrix
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.start_summary import untested_warning
from sglang_kevlar.config.support_table import (
    DROPPED,
    ERROR,
    EXACT,
    KINDS,
    RECOMPUTED,
    REFUSED,
    REFUSED_ENVIRONMENT,
    SERVED,
)
from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.upstream.adapter import flags_api, removed_options
from sglang_kevlar.upstream.releases import SUPPORTED

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def server_args_class():
    torchvision_shim.install()
    from sglang.srt.server_args import ServerArgs

    return ServerArgs


@pytest.fixture(scope="module")
def defaults(server_args_class):
    return server_args_class(model_path="m")


def refusals(defaults, environment=(), **values):
    return support_matrix.refusals(lambda name: values.get(name, getattr(defaults, name)), dict(environment))


def test_every_field_of_the_installed_version_is_known(server_args_class):
    assert support_matrix.unknown(server_args_class.__struct_fields__) == []
    assert support_matrix.known_fields() == set(server_args_class.__struct_fields__)


def test_an_unknown_field_is_reported():
    assert support_matrix.unknown(["tp_size", "brand_new"]) == ["brand_new"]


def test_new_flag_of_a_later_release_is_accepted_with_a_warning(server_args_class, monkeypatch):
    server_args = server_args_class(model_path="none", decode_log_interval=7)
    known = support_matrix.known_fields() - {"decode_log_interval"} | {"dropped_since"}
    monkeypatch.setattr(support_matrix, "known_fields", lambda: known)
    with pytest.raises(LaunchRefusedError, match="unknown flag --decode-log-interval"):
        prepare._check_supported(server_args, None)
    monkeypatch.setattr(prepare, "is_untested", lambda: True)
    prepare._check_supported(server_args, None)
    assert "--decode-log-interval" in untested_warning(*prepare._served(server_args))


def test_the_tables_name_only_existing_flags_by_their_real_spelling(server_args_class):
    import argparse

    named = {row.field for row in REFUSED} | {row.field for row in SERVED}
    assert named <= set().union(*map(support_matrix.fields_of, SUPPORTED))
    fields = named & support_matrix.known_fields()
    parser = argparse.ArgumentParser()
    server_args_class.add_cli_args(parser)
    spellings = {spelling for action in parser._actions for spelling in action.option_strings}
    internal = {"forward_pass_metrics_ipc_name", "enable_cp_tp_group_sharing"}
    assert {support_matrix.option(field) for field in fields - internal} <= spellings


def test_a_field_list_stored_as_a_diff_adds_and_removes_fields():
    older, newer = (support_matrix.fields_of(version) for version in ("1.0.1", "1.0.2"))
    assert "enable_megakernel" in newer - older
    assert "enable_nvidia_megakernel" in older - newer


def test_every_flag_that_a_later_version_removed_is_translated():
    older, newer = (support_matrix.fields_of(version) for version in ("1.0.1", "1.0.2"))
    assert set(map(support_matrix.option, older - newer)) == set(removed_options._SWITCHES_SINCE_1_0_2)
    assert not {row.field for row in DROPPED} & (older | newer)


def test_a_flag_that_the_installed_version_lacks_is_not_queried(monkeypatch):
    monkeypatch.setattr(support_matrix, "known_fields", lambda: frozenset({"encoder_only"}))
    asked = []
    assert support_matrix.refusals(asked.append, {}) == []
    assert asked == ["encoder_only"]


def test_defaults_are_not_refused(defaults):
    assert refusals(defaults) == []


@pytest.mark.parametrize(
    ("field", "value", "shown"),
    [
        ("nnodes", 2, "--nnodes 2:"),
        ("disaggregation_mode", "prefill", "--disaggregation-mode prefill:"),
        ("grpc_port", 5000, "--grpc-port 5000:"),
        ("ep_join_mode", "scale", "--elastic-ep-join-mode scale:"),
        ("encoder_only", True, "--encoder-only:"),
    ],
)
def test_unsupported_flag_is_refused_by_name_with_a_reason(defaults, field, value, shown):
    [message] = refusals(defaults, **{field: value})
    assert message.startswith(shown)
    assert len(message) > len(shown) + 10


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("dp_size", 2),
        ("ep_size", 2),
        ("speculative_algorithm", "EAGLE"),
        ("enable_multimodal", True),
        ("load_publish_endpoint", "off"),
        ("load_format", "dummy"),
        ("device", "cuda"),
    ],
)
def test_supported_values_are_not_refused(defaults, field, value):
    assert refusals(defaults, **{field: value}) == []


@needs_1_0_2("these flags are new")
@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--ssl-port 8443", "--ssl-certfile"),
        ("--ssl-port 0", "--ssl-certfile"),
        ("--plaintext-listener-routes probe", "--ssl-certfile"),
        ("--ssl-client-auth required", "--api-key"),
        ("--ssl-allowed-client-identities spiffe://a", "--api-key"),
        ("--metrics-server-port 9000", "--prometheus-port"),
        ("--speculative-token-map-record", "--stock"),
        ("--speculative-algorithm clover", "--stock"),
        ("--activation-monitor-publish-endpoint ipc://probes", "--stock"),
    ],
)
def test_a_listener_or_output_that_we_would_ignore_is_refused_with_a_remedy(server_args_class, flags, remedy):
    server_args = prepare._parse(["--model-path", "none", *flags.split()])
    with pytest.raises(LaunchRefusedError, match=f"  {flags.split()[0]}.*: .*{remedy}"):
        prepare._check_supported(server_args, None)


@needs_1_0_2("these flags are new")
@pytest.mark.parametrize("field", ["enable_megakernel", "enable_npu_megakernel", "enable_xpu_monokernel"])
def test_a_megakernel_turns_kv_reuse_off(defaults, field):
    assert used(defaults, **{field: True}) == {field: RECOMPUTED}


@needs_1_0_2("earlier releases size the pool after capture only on request")
@pytest.mark.parametrize("active", [True, False])
def test_sglangs_own_decision_to_size_the_pool_after_capture_is_seen(server_args_class, active):
    from sglang.srt.arg_groups.auto_kv_sizing import AutoKVSizingDecision, record_auto_kv_sizing

    server_args = server_args_class(model_path="m")
    record_auto_kv_sizing(server_args, AutoKVSizingDecision(active, "a reason"))
    assert flags_api.sizes_pool_after_capture(prepare._decided(server_args)) is active


def test_all_findings_are_reported_at_once(defaults):
    assert len(refusals(defaults, encoder_only=True, nnodes=2, grpc_port=1)) == 3


@pytest.mark.parametrize("name", REFUSED_ENVIRONMENT)
def test_unsupported_environment_variables_are_refused(defaults, name):
    [message] = refusals(defaults, environment={name: "1"})
    assert message.startswith(f"{name} in the environment:")
    assert refusals(defaults, environment={name: "0"}) == []


def test_only_partly_supported_flags_are_listed_as_both_refused_and_served():
    both = {row.field for row in REFUSED} & {row.field for row in SERVED}
    # `nnodes` is supported on the command line. Of the others, only one value is refused.
    assert both == {"load_format", "nnodes", "speculative_algorithm"}


def used(defaults, **values):
    """Recovery modes by flag."""

    def value(name):
        return values.get(name, getattr(defaults, name))

    rows = support_matrix.in_use(value, value, lambda name: getattr(defaults, name))
    return {row.field: row.recovery_mode for row in rows}


def test_a_default_launch_matches_no_row(defaults):
    assert used(defaults) == {}


def test_each_flag_in_use_has_its_recovery_mode(defaults):
    flags = {"dcp_size": 8, "enable_return_hidden_states": True, "tp_size": 2, "speculative_algorithm": "DSPARK"}
    assert used(defaults, **flags) == {
        "dcp_size": RECOMPUTED, "enable_return_hidden_states": ERROR, "tp_size": EXACT, "speculative_algorithm": EXACT
    }  # fmt: skip


def test_the_kv_canary_turns_kv_reuse_off_where_it_checks_prefixes(defaults):
    assert used(defaults, kv_canary="log") == ({} if IS_BEFORE_1_0_2 else {"kv_canary": RECOMPUTED})


def test_one_row_applies_to_each_speculative_algorithm():
    rows = [row for row in SERVED if row.field == "speculative_algorithm"]
    for value, tested in (("EAGLE", 1), ("ngram", 1), ("DFLASH", 0), (None, None)):
        found = [bool(row.ran) for row in rows if row.applies(value)]
        assert found == ([] if tested is None else [bool(tested)]), value


def test_every_test_file_named_in_the_matrix_exists():
    named = {row.ran for row in (*SERVED, *KINDS) if row.ran} | set(recommended.RAN.values())
    assert {name for name in named if not (ROOT / name).is_file()} == set()


def test_help_lists_each_recovery_mode():
    text = support_matrix.help_text()
    for message in ("continued exactly", f"{RECOMPUTED}, with --", f"{ERROR}, if a", "refused at startup: --"):
        assert message in text
    assert max(map(len, text.splitlines())) <= 100


def test_untested_rows_of_the_table_are_only_expected():
    rows = [line.split(" | ") for line in support_matrix.markdown().splitlines()]
    served = [cells for cells in rows if len(cells) == 4 and cells[2].startswith(("untested", "`test/"))]
    assert sum(len(cells[0].split("; ")) for cells in served) == len(SERVED) + len(KINDS)
    assert all(cells[1].startswith("expected: ") == (cells[2] == "untested") for cells in served)


def test_elastic_ep_is_refused_only_with_dp_attention(server_args_class):
    elastic = {"model_path": "m", "elastic_ep_backend": "mooncake"}
    prepare._check_supported(server_args_class(**elastic), None)
    with pytest.raises(prepare.LaunchRefusedError, match=r"mooncake with DP attention.*router"):
        prepare._check_supported(server_args_class(**elastic, attn_dp_size=2), None)

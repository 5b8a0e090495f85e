"""--siblings, its environment variable, and the launches that serve without siblings."""

import pytest

from sglang_kevlar.config import cli, keys
from sglang_kevlar.config.flag_table import SIBLINGS_ENVIRONMENT, KevlarArgs, from_environment
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest
from sglang_kevlar.siblings.preparation import SiblingsPreparation

SERVICE = "llama-pods:30000"


def prepared(**flags):
    request = LaunchRequest(paths=None, argv=[], join=None, sockets=[])
    return SiblingsPreparation().complete_flags(KevlarArgs(siblings=SERVICE, **flags), request)


@pytest.mark.parametrize(
    ("flags", "variable", "expected"),
    [
        ([], "", None),
        ([], SERVICE, SERVICE),
        ([], f' "{SERVICE}"\r', SERVICE),
        (["--siblings", "a:1,b:2"], SERVICE, "a:1,b:2"),
    ],
)
def test_the_flag_overrides_the_variable_and_implies_a_fleet(monkeypatch, flags, variable, expected):
    monkeypatch.setenv(SIBLINGS_ENVIRONMENT, variable)
    args, _ = cli.split_args(flags)
    assert args.siblings == expected
    assert args.in_fleet is (expected is not None)


@pytest.mark.parametrize("value", ["llama-pods", f"http://{SERVICE}", "llama..svc:30000", f"{SERVICE},b", ","])
def test_a_value_that_is_no_address_is_an_error(monkeypatch, value):
    monkeypatch.setenv(SIBLINGS_ENVIRONMENT, value)
    with pytest.raises(ValueError, match="SGLANG_KEVLAR_SIBLINGS: must be HOST:PORT"):
        from_environment("siblings")


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ({"listen": "0.0.0.0:7000"}, "--listen"),
        ({"worker_urls": ("http://worker:30000",)}, "--worker-urls"),
        ({"prefill_groups": 1}, "--prefill-groups"),
    ],
)
def test_a_server_that_cannot_lend_says_so_and_stays_one_of_a_fleet(caplog, flags, named):
    args = prepared(worker_groups=2, **flags)
    assert args.siblings is None
    assert args.in_fleet
    assert "--siblings has no effect" in caplog.text
    assert named in caplog.text


@pytest.mark.parametrize(
    ("has_key", "flags", "crosses_network"),
    [
        (False, {}, False),
        (True, {}, True),
        (True, {"sibling_kv": "off"}, False),
        (True, {"shadow_transport": "mooncake"}, False),
    ],
)
def test_kv_goes_to_a_sibling_only_with_a_cluster_key(monkeypatch, has_key, flags, crosses_network):
    monkeypatch.delenv(keys.ENVIRONMENT, raising=False)
    if has_key:
        monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    assert prepared(**flags).sends_kv_to_siblings is crosses_network

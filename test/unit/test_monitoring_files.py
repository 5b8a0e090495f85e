"""The dashboard and the alerts are well-formed, and the check of their metrics detects missing ones.

`test/e2e/test_operation.py` checks them against the metrics of a real server.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml

from kevlar_testing import monitoring
from kevlar_testing.fakes.metrics_steps import values as samples
from kevlar_testing.monitoring import promtool


def test_every_alert_has_a_unique_name_a_severity_and_a_description() -> None:
    rules = monitoring.alerts()
    assert len({rule["alert"] for rule in rules}) == len(rules) > 5
    for rule in rules:
        assert rule["labels"]["severity"] in ("critical", "warning", "info")
        assert rule["annotations"]["summary"] and rule["annotations"]["description"]


def test_the_manual_lists_every_alert_with_its_severity() -> None:
    page = (monitoring.DIRECTORY.parents[1] / "docs/guides/monitoring.md").read_text()
    listed = dict(re.findall(r"^\| `(Kevlar\w+)` \| (\w+) \|", page, re.MULTILINE))
    assert listed == {rule["alert"]: rule["labels"]["severity"] for rule in monitoring.alerts()}


def test_dashboard_ranges_cover_the_scrape_interval() -> None:
    """Grafana's `$__interval` can be shorter than the scrape interval, and then no increase is visible."""
    board = monitoring.dashboard()
    targets = [target for panel in board["panels"] for target in panel.get("targets", [])]
    asked = [one["expr"] for one in (*targets, *board["annotations"]["list"])]
    ranges = {found for expression in asked for found in re.findall(r"\[([^\]]*)\]", expression)}
    assert ranges == {"$__rate_interval", "$__range"}
    # The last point of a range query is older than the latest events.
    assert all(target.get("instant") for target in targets if "$__range" in target["expr"])


def test_legends_use_only_labels_that_survive_aggregation() -> None:
    for panel in monitoring.dashboard()["panels"]:
        for expression, labels in monitoring.legend_labels(panel):
            if " by (" in expression or expression.startswith(("sum (", "histogram_quantile")):
                kept = set().union(*(one for _, one in monitoring.used(expression)))
                assert labels <= kept, (panel["title"], expression)


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in monitoring.dashboard()["panels"]:
        at = panel["gridPos"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not cells & taken and at["x"] + at["w"] <= 24, panel["title"]
        taken |= cells


def test_a_missing_metric_or_label_is_reported() -> None:
    """Tests the check itself."""
    lines = []
    for _, expression in monitoring.expressions():
        for metric, labels in monitoring.used(expression):
            pairs = ",".join(f'{label}="x"' for label in sorted(labels - monitoring.SCRAPED))
            lines.append(f"{metric}{{{pairs}}} 1.0")
    assert monitoring.missing("\n".join(lines)) == []
    renamed = "\n".join(lines).replace("sglang_kevlar_held_requests", "sglang_kevlar_waiting_requests")
    assert any("no metric sglang_kevlar_held_requests" in one for one in monitoring.missing(renamed))
    unlabelled = "\n".join(lines).replace('kind="x"', 'sort="x"')
    assert any("has no label kind" in one for one in monitoring.missing(unlabelled))


def test_promtool_accepts_the_alerts_and_the_config(tmp_path: Path) -> None:
    """The dashboard's expressions are checked too, as recording rules."""
    rules = [{"record": f"panel:{i}", "expr": expression} for i, (_, expression) in enumerate(monitoring.expressions())]
    (tmp_path / "panels.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", monitoring.DIRECTORY / "alerts.yml", tmp_path / "panels.yml")
    promtool("check", "config", monitoring.DIRECTORY / "prometheus.yml")


def check_alerts(directory: Path, series: list[dict[str, str]], cases: list[tuple[str, str, dict[str, str] | None]]):
    """``cases``: a time, an alert, and the labels with which it fires, or None if it does not fire. ``series`` has one
    sample per minute."""
    rules = {rule["alert"]: rule for rule in monitoring.alerts()}
    # Without annotations, which the tool would compare as well.
    bare = [{key: value for key, value in rule.items() if key != "annotations"} for rule in rules.values()]
    (directory / "rules.yml").write_text(json.dumps({"groups": [{"name": "g", "rules": bare}]}))
    expected = [
        {
            "eval_time": time,
            "alertname": alert,
            "exp_alerts": [] if labels is None else [{"exp_labels": {**labels, **rules[alert]["labels"]}}],
        }
        for time, alert, labels in cases
    ]
    check_series(directory, series, ["rules.yml"], alert_rule_test=expected)


def check_series(directory: Path, series: list[dict[str, str]], rule_files: list[str], **expected: object) -> None:
    test = {"rule_files": rule_files, "evaluation_interval": "1m"}
    test["tests"] = [{"interval": "1m", "input_series": series, **expected}]
    (directory / "test.yml").write_text(json.dumps(test))
    promtool("test", "rules", directory / "test.yml")


def pod(name: str, service: str = "", **values: str) -> list[dict[str, str]]:
    """The series of a pod that is healthy for ten minutes, and then has ``values`` for twenty."""
    labels = f'job="sglang-kevlar",instance="{name}",service="{service}"'
    healthy = {"up": "1", "group_ready": "1", "held_requests": "0", "siblings_available": "0"}
    series = []
    for metric, before in healthy.items():
        name = metric if metric == "up" else f"sglang_kevlar_{metric}"
        is_stale = values.get("up") == "0" and metric != "up"
        after = "stale" if is_stale else f"{values.get(metric, before)}x20"
        series.append({"series": f"{name}{{{labels}}}", "values": f"{before}x10 {after}"})
    return series


COVERED = {"group_ready": "0", "siblings_available": "2"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("series", "page"),
    [
        (pod("a", **COVERED), None),
        (pod("a", **COVERED, held_requests="1"), "KevlarNoGroupServes"),
        (pod("a", group_ready="0") + pod("b"), "KevlarNoGroupServes"),
        (pod("a", "llm", group_ready="0") + pod("b", "llm"), None),
        (pod("a", "llm", group_ready="0", held_requests="1") + pod("b", "llm"), "KevlarNoGroupServes"),
        (pod("a", "llm", group_ready="0") + pod("b", "other"), "KevlarNoGroupServes"),
        (pod("a", "llm", up="0") + pod("b", "llm"), None),
        (pod("a", "llm", up="0") + pod("b", "other"), "KevlarFrontendGone"),
        (pod("a", up="0") + pod("b"), "KevlarFrontendGone"),
    ],
    ids=[
        "siblings cover a crash",
        "a request finds no sibling",
        "a server without siblings or a service crashes",
        "a new pod starts",
        "a stream waits for its restart",
        "the last replica of a service crashes",
        "one pod of a service is lost",
        "the last pod of a service is lost",
        "a server without a service is lost",
    ],
)
def test_an_outage_pages_only_if_clients_are_harmed(series, page: str | None, tmp_path: Path) -> None:
    labels = {"KevlarNoGroupServes": {"instance": "a"}, "KevlarFrontendGone": {"instance": "a", "job": "sglang-kevlar"}}
    if 'service="llm"' in series[0]["series"]:
        labels["KevlarFrontendGone"]["service"] = "llm"
    critical = [rule["alert"] for rule in monitoring.alerts() if rule["labels"]["severity"] == "critical"]
    cases = [("14m", alert, labels[alert] if alert == page else None) for alert in critical]
    cases += [("20m", "KevlarInstanceDown", None), ("28m", "KevlarInstanceDown", {"instance": "a"})]
    check_alerts(tmp_path, series, cases)


@pytest.mark.parametrize(
    ("other_pod", "service", "pages"),
    [
        ("1x10 stale", "_x99", True),
        ("1x10 stale", "1x99", True),
        ("1x10 stale", "1x10 stale", False),
        ("1x99", "1x99", False),
    ],
    ids=["without kube-state-metrics", "the Service stays", "the release is removed", "one pod stays"],
)
def test_the_loss_of_all_pods_pages_while_it_lasts(other_pod: str, service: str, pages: bool, tmp_path: Path) -> None:
    """A pod that is deleted has no series any more. A new one serves after an hour."""
    labels = {"namespace": "n", "service": "llm"}
    pods = {"a": "1x10 stale", "b": other_pod, "new": "_x70 1x29"}
    series = [
        {"series": f'up{{job="sglang-kevlar",namespace="n",service="llm",instance="{name}"}}', "values": values}
        for name, values in pods.items()
    ]
    series.append({"series": 'kube_service_info{namespace="n",service="llm"}', "values": service})
    expected = {"9m": None, "13m": labels if pages else None, "65m": labels if pages else None, "72m": None}
    check_alerts(tmp_path, series, [(time, "KevlarServiceGone", fired) for time, fired in expected.items()])


def test_a_pod_that_stays_unprotected_gets_a_warning(tmp_path: Path) -> None:
    """Pod b is the first of a rollout, and pod c has no cluster key."""
    states = [("a", "no_kv_holder", "1x10"), ("b", "no_sibling", "1x3 0x7"), ("c", "kv_not_shared", "1x10")]
    series = [
        {"series": f'sglang_kevlar_sibling_protection{{instance="{name}",state="{state}"}}', "values": values}
        for name, state, values in states
    ]
    fired = {"instance": "a", "state": "no_kv_holder"}
    check_alerts(tmp_path, series, [("3m", "KevlarPodUnprotected", None), ("8m", "KevlarPodUnprotected", fired)])


def test_the_dashboard_counts_each_failure_of_a_node_once(tmp_path: Path) -> None:
    """Two pods of node x crash, which two routers see too. Only the routers see the loss of a pod of node y."""
    counts = [("pod-1", "x", 1), ("pod-2", "x", 1), ("router-1", "x", 2), ("router-2", "x", 1)]
    counts += [("pod-3", "z", 0), ("router-1", "y", 1), ("router-2", "y", 1)]
    series = []
    for name, host, count in counts:
        labels = f'job="j",instance="{name}",host="{host}",replica="{"local" if "pod" in name else "remote"}"'
        series.append({"series": f"sglang_kevlar_host_failures_total{{{labels}}}", "values": f"0x10 {count}x10"})
    (panel,) = (expression for title, expression in monitoring.expressions() if title.startswith("Failures by node"))
    expression = f"round({panel})".replace("$job", "j").replace("$instance", ".*")
    expected = [{"labels": '{host="x"}', "value": 2}, {"labels": '{host="y"}', "value": 1}]
    check_series(
        tmp_path, series, [], promql_expr_test=[{"expr": expression, "eval_time": "20m", "exp_samples": expected}]
    )


def test_alerts_fire_on_lost_groups_and_crash_loops_but_not_on_scale_down(tmp_path: Path) -> None:
    """Groups 0 and 1 serve, and 2 is a standby. Group 2 replaces 0; then 1 is lost too; then all groups are lost."""

    def group(number: int, values: str) -> dict[str, str]:
        return {"series": f'sglang_kevlar_group_ready{{instance="a",group="{number}"}}', "values": values}

    series = [
        group(0, "1x20 0x80"),
        group(1, "1x40 0x60"),
        group(2, "0x20 1x40 0x40"),
        {"series": 'sglang_kevlar_wanted_groups{instance="a"}', "values": "2x100"},
        # Instance b was scaled down.
        {"series": 'sglang_kevlar_group_ready{instance="b",group="0"}', "values": "1x100"},
        {"series": 'sglang_kevlar_group_ready{instance="b",group="1"}', "values": "1x20 0x1 _x80"},
        {"series": 'sglang_kevlar_wanted_groups{instance="b"}', "values": "2x20 1x80"},
        {"series": 'sglang_kevlar_failovers_total{instance="a",group="0",cause="exit"}', "values": "0x20 5x80"},
        {"series": 'sglang_kevlar_failovers_total{instance="a",group="1",cause="operator"}', "values": "0x20 9x80"},
    ]
    cases = [
        ("35m", "KevlarCapacityLost", None),
        ("40m", "KevlarNoGroupServes", None),
        ("55m", "KevlarCapacityLost", {"instance": "a"}),
        ("55m", "KevlarNoGroupServes", None),
        ("70m", "KevlarNoGroupServes", {"instance": "a"}),
        ("24m", "KevlarGroupsKeepDying", {"instance": "a", "group": "0"}),
    ]
    check_alerts(tmp_path, series, cases)


def test_an_alert_fires_when_all_workers_of_a_router_were_removed(tmp_path: Path) -> None:
    series = [
        {"series": 'sglang_kevlar_group_ready{instance="a",group="0"}', "values": "1x10 stale"},
        {"series": 'sglang_kevlar_held_requests{instance="a"}', "values": "0x30"},
    ]
    cases = [("9m", "KevlarNoGroupServes", None), ("14m", "KevlarNoGroupServes", {"instance": "a"})]
    check_alerts(tmp_path, series, cases)


def test_an_alert_names_a_group_that_stays_slow(tmp_path: Path) -> None:
    series = [{"series": 'sglang_kevlar_group_slowdown{instance="a",group="1"}', "values": "1x5 4 1x5 9x5"}]
    cases = [("6m", "KevlarGroupSlow", None), ("17m", "KevlarGroupSlow", {"instance": "a", "group": "1"})]
    check_alerts(tmp_path, series, cases)


def test_each_condition_fires_its_alert_once_it_holds(tmp_path: Path) -> None:
    """Each alert has an instance of its own, which is healthy for ten minutes."""
    group = {"group": "0"}
    conditions = [
        ("KevlarRequestsWait", "held_requests", {}, "0x10 3x50"),
        ("KevlarNoShadow", "shadow_linked", group, "1x10 0x50"),
        ("KevlarShadowIsBehind", "shadow_lag_seconds", group, "9x10 11x50"),
        ("KevlarShadowIsWrong", "shadow_wrong_blocks", group, "0x10 1x50"),
        ("KevlarWeightsDiffer", "group_weights_differ", group, "0x10 1x50"),
        ("KevlarDeviceQuarantined", "device_quarantined", {"device": "0"}, "0x10 1x50"),
        ("KevlarGroupNotRestored", "group_displaced", {"name": "g"}, "0x10 1x50"),
        ("KevlarFeatureSwitchedOff", "feature_off", {"cause": "crash"}, "0x10 1x50"),
        ("KevlarBatchesLimited", "batch_limit", group, "0x10 1x50"),
        ("KevlarSilentCorruption", "audits_total", {"result": "corrupt"}, "0x10 0+1x50"),
        ("KevlarSilentCorruption", "audits_total", {"result": "healthy"}, "0+1x60"),
        ("KevlarRedirectsAreSlow", "redirect_stall_seconds_bucket", {"le": "5"}, "0+1x10 10x50"),
        ("KevlarRedirectsAreSlow", "redirect_stall_seconds_bucket", {"le": "10"}, "0+1x60"),
        ("KevlarRedirectsAreSlow", "redirect_stall_seconds_bucket", {"le": "+Inf"}, "0+1x60"),
    ]
    series = [{"series": 'sglang_kevlar_group_ready{instance="KevlarNoShadow",group="0"}', "values": "1x60"}]
    cases = []
    for alert, metric, labels, values in conditions:
        labels = {"instance": alert, **labels}
        selector = ",".join(f'{name}="{value}"' for name, value in labels.items())
        series.append({"series": f"sglang_kevlar_{metric}{{{selector}}}", "values": values})
        fired = {name: value for name, value in labels.items() if name not in ("result", "le")}
        cases += [("9m", alert, None), ("50m", alert, fired)]
    check_alerts(tmp_path, series, cases)


def test_first_events_of_a_server_fire_alerts(tmp_path: Path) -> None:
    """Uses a frontend's real metrics, for ten minutes before and ten minutes after the events."""
    (tmp_path / "before").mkdir()
    before = samples(["start"], tmp_path / "before")
    after = samples(["start", "record_alarming_events"], tmp_path)
    series = []
    for name, value in after.items():
        labelled = name.replace("{", '{instance="a",') if "{" in name else f'{name}{{instance="a"}}'
        series.append({"series": labelled, "values": f"{before.get(name, '_')}x10 {value}x10"})
    cases = [
        ("10m", "KevlarRequestsRefused", None),
        ("12m", "KevlarRequestsRefused", {"instance": "a", "kind": "no_group"}),
        ("10m", "KevlarGroupsKeepDying", None),
        ("12m", "KevlarGroupsKeepDying", {"instance": "a", "group": "1"}),
    ]
    check_alerts(tmp_path, series, cases)


def test_prometheus_scrapes_a_single_job_named_sglang_kevlar() -> None:
    config = yaml.safe_load((monitoring.DIRECTORY / "prometheus.yml").read_text())
    assert [job["job_name"] for job in config["scrape_configs"]] == ["sglang-kevlar"]

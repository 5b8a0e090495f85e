"""The Kubernetes manifest of the router."""

from __future__ import annotations

import yaml

from kevlar_testing.paths import REPOSITORY


def test_the_router_gets_an_admin_key_and_no_variables_of_services():
    objects = yaml.safe_load_all((REPOSITORY / "docker/kubernetes/router/router.yaml").read_text())
    (pod,) = (each["spec"]["template"]["spec"] for each in objects if each["kind"] == "Deployment")
    assert pod["enableServiceLinks"] is False
    assert "SGLANG_KEVLAR_ADMIN_API_KEY" in {variable["name"] for variable in pod["containers"][0]["env"]}

"""Which commit a name gets, and which of the Hub's replies are recorded."""

import httpx
import pytest
from huggingface_hub import constants

from kevlar_testing.fakes.versioned_hub import VersionedHub
from sglang_kevlar.upstream import hub

NAME = "publisher/model"


@pytest.fixture
def mock(tmp_path, monkeypatch):
    for part in ("commits", "replies"):
        (tmp_path / part).mkdir()
    (tmp_path / "config.json").write_text("{}")
    with VersionedHub(tmp_path) as mock:
        mock.push(NAME, tmp_path)
        monkeypatch.setattr(hub, "_folder", tmp_path)
        monkeypatch.setattr(hub, "_unresolved", set())
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, mock.url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", mock.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(mock.cache))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield mock


@pytest.mark.parametrize("status", [401, 429])
def test_a_launch_while_the_hub_refuses_pins_the_cached_commit(mock, tmp_path, status):
    first = hub.resolve(NAME)
    mock.push(NAME, tmp_path)
    mock.failure = status
    assert hub.pin(NAME) == first is not None
    mock.failure = None
    assert hub.resolve(NAME) != first == hub.pin(NAME, "main")


def test_an_offline_host_keeps_its_own_commit_if_it_lacks_the_servers(mock, monkeypatch, caplog):
    own = hub.resolve(NAME)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    hub.adopt({f"{NAME}@main": "f" * 40})
    assert hub.pin(NAME) == own and "HF_HUB_OFFLINE" in caplog.text


def test_only_permanent_replies_are_recorded_and_only_up_to_the_bound(mock, monkeypatch):
    def status_of(file, revision=mock.main[NAME]):
        request = http.build_request("HEAD", f"{mock.url}/{NAME}/resolve/{revision}/{file}")
        return hub._send_once(http.send, request).status_code

    monkeypatch.setattr(hub, "MAX_RECORDED_REPLIES", 1)
    with httpx.Client() as http:
        for mock.failure, expected in (429, [429, 429, 429]), (None, [404, 404, 404]), (401, [401, 404, 401]):
            assert [status_of("a", "main"), status_of("a"), status_of("b")] == expected

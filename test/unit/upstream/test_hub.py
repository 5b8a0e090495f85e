"""Which commit a name gets, what its lookups do to the user's cache, and which of the Hub's replies are recorded."""

import shutil
from pathlib import Path

import httpx
import huggingface_hub
import pytest
from huggingface_hub import HfApi, constants
from huggingface_hub.errors import HfHubHTTPError

from kevlar_testing.fakes.versioned_hub import VersionedHub
from sglang_kevlar.upstream import hub, hub_cache
from sglang_kevlar.upstream.hub_cache import CachedModel

NAME = "publisher/model"
FILES = {"config.json": b"{}", "params.json": b"{}", "hot_tokens.pt": b"map", "model.safetensors": b"weights"}

# As `hub.install` wraps them, which cannot be undone in a process.
download_folder = hub._with_commit(huggingface_hub.snapshot_download, hub._download)
download_file = hub._with_commit(huggingface_hub.hf_hub_download, hub._download)
find_file = hub._with_commit(huggingface_hub.try_to_load_from_cache, hub._find)
file_exists = hub._with_commit(HfApi.file_exists)


@pytest.fixture
def mock(tmp_path, monkeypatch):
    for part in ("commits", "marks", "replies", "empty"):
        (tmp_path / part).mkdir()
    with VersionedHub(tmp_path) as mock:
        push(mock)
        monkeypatch.setattr(hub, "_folder", tmp_path)
        monkeypatch.setattr(hub, "_unresolved", set())
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, mock.url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", mock.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(mock.cache))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield mock


@pytest.fixture(params=["offline", 401, 429])
def lose_hub(request, mock, monkeypatch):
    def lose():
        if request.param == "offline":
            monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        else:
            mock.failure = request.param

    return lose


def push(mock) -> str:
    return mock.push(NAME, mock.cache.parent / "empty", FILES)


def pinned(revision=None) -> str:
    hub.pin(NAME, revision)
    return hub.commits()[f"{NAME}@{revision or 'main'}"]


def test_a_launch_without_the_hub_pins_the_cached_commit(mock, lose_hub):
    first = mock.download(NAME)
    push(mock)
    lose_hub()
    assert pinned() == first


def test_an_offline_host_keeps_its_own_commit_if_it_lacks_the_servers(mock, monkeypatch, caplog):
    own = mock.download(NAME)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    hub.adopt({f"{NAME}@main": "f" * 40})
    assert pinned() == own and "HF_HUB_OFFLINE" in caplog.text


def test_a_read_only_cache_keeps_its_commit(mock, monkeypatch):
    first = mock.download(NAME)
    push(mock)
    monkeypatch.setattr(CachedModel, "is_writable", False)  # root may write whatever the permissions say
    assert pinned() == first


@pytest.mark.parametrize(
    "patterns",
    [
        pytest.param({"allow_patterns": ["*.json"]}, id="adapter"),
        pytest.param({"allow_patterns": ["*.json", "*.bin", "*.model"]}, id="processor or Mistral's format"),
        pytest.param({"ignore_patterns": ["*.bin", "*.safetensors"]}, id="token map"),
        pytest.param({"allow_patterns": ["*.safetensors"]}, id="weights"),
    ],
)
def test_without_the_hub_a_cache_of_an_older_client_serves_its_folder(mock, lose_hub, patterns):
    first = mock.download(NAME, is_old_client=True)
    lose_hub()
    assert download_folder(NAME, **patterns) == str(CachedModel(NAME).snapshot(first))


def test_without_the_hub_a_download_dir_serves_its_own_commit(mock, lose_hub, tmp_path):
    own = mock.download(NAME, cache=tmp_path / "weights")
    push(mock)
    mock.download(NAME)
    lose_hub()
    assert Path(download_folder(NAME, cache_dir=str(tmp_path / "weights"))).name == own


def test_a_refusal_is_reported_if_the_cache_has_nothing(mock):
    pinned()
    mock.failure = 401
    with pytest.raises(HfHubHTTPError, match="401"):
        download_folder(NAME)


@pytest.mark.parametrize("is_tag", [False, True])
def test_a_question_about_another_revision_moves_no_reference_and_is_not_listed(mock, is_tag):
    first = mock.tags["v1"] = mock.download(NAME)
    push(mock)
    revision = "v1" if is_tag else first
    pinned(revision)
    download_file(NAME, "config.json", revision=revision)
    assert not file_exists(HfApi(), NAME, "hf_quant_config.json")
    assert hub.commits() == {f"{NAME}@{revision}": first}
    assert CachedModel(NAME).commit("main") == first and CachedModel(NAME).commit("v1") == (first if is_tag else None)
    assert first in find_file(NAME, "config.json"), "a search without the revision finds what SGLang's would"


@pytest.mark.parametrize("cache", [None, "weights"])
def test_a_reference_moves_with_the_first_download_and_never_back(mock, tmp_path, cache):
    cache = cache and str(tmp_path / cache)
    first, second = mock.download(NAME, cache=cache), push(mock)
    assert pinned() == second and CachedModel(NAME, cache).commit("main") == first
    download_folder(NAME, cache_dir=cache)
    assert CachedModel(NAME, cache).commit("main") == second
    push(mock)
    third = mock.download(NAME, cache=cache)
    assert Path(download_folder(NAME, cache_dir=cache)).name == second
    assert CachedModel(NAME, cache).commit("main") == third


def test_the_older_commit_of_a_server_moves_no_reference(mock):
    first, second = mock.main[NAME], push(mock)
    mock.download(NAME)
    hub.adopt({f"{NAME}@main": first})
    assert first in download_file(NAME, "config.json") and CachedModel(NAME).commit("main") == second


def test_an_update_that_downloads_only_weights_moves_no_reference(mock):
    first, second = mock.download(NAME), push(mock)
    with hub.pinned_for_call(NAME, hub.resolve(NAME)):
        assert Path(download_folder(NAME, allow_patterns=["*.safetensors"])).name == second
        assert CachedModel(NAME).commit("main") == first
        download_folder(NAME)  # as for an adapter
        assert CachedModel(NAME).commit("main") == second


@pytest.mark.parametrize("lose_hub", ["offline", 401], indirect=True)  # after a 429 the client retries for a minute
def test_all_files_but_the_weights_outlast_a_pruned_cache(mock, lose_hub):
    first = pinned()
    download_folder(NAME)
    shutil.rmtree(CachedModel(NAME).folder)
    second = push(mock)
    mock.download(NAME)
    lose_hub()
    for found in find_file(NAME, "config.json"), download_file(NAME, "config.json"):
        assert first in found and Path(found).read_bytes() == b"{}"
    assert Path(download_folder(NAME, ignore_patterns=["*.safetensors"]), "hot_tokens.pt").read_bytes() == b"map"
    with pytest.raises(OSError) as failure:
        download_folder(NAME, allow_patterns=["*.safetensors"])
    assert hub.cannot_download(failure.value) == (mock.failure is None)
    assert CachedModel(NAME).commit("main") == second


def test_a_commit_that_the_hub_has_deleted_cannot_be_downloaded(mock):
    del mock.files[pinned()]
    with pytest.raises(HfHubHTTPError) as failure:
        download_folder(NAME, allow_patterns=["*.safetensors"])
    assert hub.cannot_download(failure.value)


def test_only_the_smallest_files_are_copied_up_to_the_bound(mock, tmp_path, monkeypatch):
    monkeypatch.setattr(hub_cache, "MAX_COPIED_BYTES", 5)
    download_folder(NAME)
    assert sorted(file.name for file in (tmp_path / "copies").rglob("*.*")) == ["config.json", "params.json"]


def test_only_permanent_replies_are_recorded_and_only_up_to_the_bound(mock, monkeypatch):
    def status_of(file, revision=mock.main[NAME]):
        request = http.build_request("HEAD", f"{mock.url}/{NAME}/resolve/{revision}/{file}")
        return hub._send_once(http.send, request).status_code

    monkeypatch.setattr(hub, "MAX_RECORDED_REPLIES", 1)
    with httpx.Client() as http:
        for mock.failure, expected in (429, [429, 429, 429]), (None, [404, 404, 404]), (401, [401, 404, 401]):
            assert [status_of("a", "main"), status_of("a"), status_of("b")] == expected

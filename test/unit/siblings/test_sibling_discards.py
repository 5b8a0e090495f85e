"""A discard of corrupt KV reaches the siblings that hold copies, and goes no further."""

from functools import partial
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.server.admin_mixin import AdminMixin
from sglang_kevlar.siblings.protocol import DiscardKv
from sglang_kevlar.siblings.server_plugin import SiblingsPlugin


def frontend(others):
    plugin = SiblingsPlugin(SimpleNamespace(kevlar=KevlarArgs(siblings="pods:1")), None, None)
    manager = SimpleNamespace(others=others, plugins=[plugin])
    manager.mark_sibling_discard = partial(AdminMixin.mark_sibling_discard, manager)
    plugin._frontend = SimpleNamespace(manager=manager)
    return plugin, manager


@pytest.mark.parametrize("has_link", [0, 1], ids=["first frontend", "another frontend"])
async def test_only_a_servers_own_discard_is_sent_to_its_holder(has_link):
    first, manager = frontend(SimpleNamespace(is_first=True))
    second, _ = frontend(SimpleNamespace(is_first=False, ask_first=lambda name, value: getattr(manager, name)(value)))
    sent = []
    holder = SimpleNamespace(link=SimpleNamespace(send=sent.append), is_connected=True, has_held_kv=True)
    first._source = SimpleNamespace(linked=lambda: [holder])

    async def flush():
        first._discard_replicated_kv()

    asked = (first, second)[has_link]
    asked._failover = SimpleNamespace(discards=SimpleNamespace(request=lambda *_: None, result=flush))
    await asked._discard_for("pod")
    assert sent == []
    await flush()
    assert sent == [DiscardKv()]

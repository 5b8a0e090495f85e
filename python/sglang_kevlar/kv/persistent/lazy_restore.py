"""What an earlier rank has left gets into the radix tree: first what requests ask for, and the rest between steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from sglang_kevlar.kv.persistent.page_paths import PagePaths, Path
from sglang_kevlar.upstream.adapter import kv_api

#: In each step, so many paths are placed, or fewer if they have so many pages.
_PATHS, _PAGES = 8, 4096


class LazyRestore:
    """They are allocated, and the tree does not have them yet. All ranks of a group place the same ones."""

    def __init__(
        self,
        paths: PagePaths,
        namespaces: Mapping[bytes, Any],
        count: int,
        age: Callable[[int], Any],
        place: Callable[[bytes, np.ndarray, int], int],
    ) -> None:
        """``count``: of the pool's pages. Only what is in one of the ``namespaces`` is used, which are
        known by their hashes.

        ``place`` puts a path into the tree, which had its first pages already: so many. It returns how many of them the
        tree has then. ``age``: by the last page of a path.
        """
        self._paths = paths
        self._place_path = place
        #: by page
        self.unplaced = np.zeros(count, bool)
        for namespace in namespaces:
            self.unplaced[paths.pages_behind(namespace)] = True
        used = [path for path in paths if path.namespace in namespaces]
        #: the last one is placed next, because what was used last is to be evicted last
        self._waiting: list[Path] = sorted(used, key=lambda path: age(path.runs[-1][-1]), reverse=True)

    def __len__(self) -> int:
        """How many paths wait."""
        return len(self._waiting)

    def place_some(self) -> None:
        """Place a few of them, but for what was placed before."""
        pages = 0
        for _ in range(_PATHS):
            if not self._waiting or pages >= _PAGES:
                return
            path = self._waiting.pop()
            pages += self._place(path.namespace, path.pages)

    def place_for(self, namespace: bytes, tokens: np.ndarray) -> None:
        """Place what holds the beginning of these ``tokens`` (as `page_hashes.rows_of` makes them)."""
        if len(tokens):
            self._place(namespace, self._paths.along(namespace, tokens))

    def _place(self, namespace: bytes, pages: np.ndarray) -> int:
        """Returns how many pages are new in the tree."""
        new = self.unplaced[pages]
        if not new.any():
            return 0
        end = self._place_path(namespace, pages, int(new.argmax()))
        self.unplaced[pages[:end]] = False
        return int(np.count_nonzero(new[:end]))


class CountedAsEvictable:
    """Makes upstream's tree count pages that it does not have yet, and place them before it evicts."""

    def __init__(self, tree: Any, rest: LazyRestore, page: int, place_some: Callable[[], None]) -> None:
        """``place_some`` is called until the tree can evict as much as is asked for, or ``rest`` is empty."""
        self._tree = tree
        size = tree.evictable_size

        def placing(evict: Callable[..., Any]) -> Callable[..., Any]:
            def place_and_evict(amount: Any, *more: Any, **options: Any) -> Any:
                while len(rest) and size() < kv_api.tokens_asked_for(amount):
                    place_some()
                return evict(amount, *more, **options)

            return place_and_evict

        found = [name for name in kv_api.EVICTIONS if hasattr(tree, name)]
        vars(tree).update({name: placing(getattr(tree, name)) for name in found})
        tree.evictable_size = lambda: size() + int(np.count_nonzero(rest.unplaced)) * page
        self._changed = [*found, "evictable_size"]

    def end(self) -> None:
        for name in self._changed:
            delattr(self._tree, name)

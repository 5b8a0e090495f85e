"""Restores a predecessor's pages into the radix tree lazily: on demand for requests, and the rest between steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from sglang_kevlar.kv.persistent.page_paths import PagePaths, Path
from sglang_kevlar.upstream.adapter import kv_api

#: A scheduler step stops inserting paths at whichever limit it reaches first.
_PATHS_PER_STEP, _PAGES_PER_STEP = 8, 4096


class LazyRestore:
    """Restored pages that are allocated but not yet in the radix tree. All ranks insert the same pages."""

    def __init__(
        self,
        paths: PagePaths,
        namespaces: Mapping[bytes, Any],
        count: int,
        age: Callable[[int], Any],
        place: Callable[[bytes, np.ndarray, int], int],
    ) -> None:
        """``count`` is the number of pages in the pool. Only paths in ``namespaces`` (keyed by hash) are restored.

        ``place(namespace, pages, had)`` inserts a path whose first ``had`` pages are in the tree, and returns how many
        are in the tree afterwards. ``age`` maps the last page of a path to a sort key, oldest first.
        """
        self._paths = paths
        self._place_path = place
        #: for each page, whether it still awaits insertion
        self.unplaced = np.zeros(count, bool)
        for namespace in namespaces:
            self.unplaced[paths.pages_behind(namespace)] = True
        used = [path for path in paths if path.namespace in namespaces]
        #: oldest last, and inserted first, so that the most recently used path is evicted last
        self._waiting: list[Path] = sorted(used, key=lambda path: age(path.runs[-1][-1]), reverse=True)

    def __len__(self) -> int:
        """The number of paths that await insertion."""
        return len(self._waiting)

    def place_some(self) -> None:
        """Insert one step's share of the paths, skipping pages that are in the tree already."""
        pages = 0
        for _ in range(_PATHS_PER_STEP):
            if not self._waiting or pages >= _PAGES_PER_STEP:
                return
            path = self._waiting.pop()
            pages += self._place(path.namespace, path.pages)

    def place_for(self, namespace: bytes, tokens: np.ndarray) -> None:
        """Insert the pages that hold a prefix of ``tokens`` (in the format of `page_hashes.rows_of`)."""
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
    """Makes SGLang's radix tree count pending pages as evictable, and insert them before it evicts."""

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

"""Carries out the `core.weight_labels.Remedy` for a group that has not found the right weights in their files."""

from __future__ import annotations

import asyncio
import logging

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weight_labels import Remedy, choose_remedy, is_replaced
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.upstream import model_files
from sglang_kevlar.weights.peer_copy import WeightTransfers
from sglang_kevlar.weights.update_log import UpdateLog

logger = logging.getLogger(__name__)


class ReplacedWeights:
    def __init__(self, changes: UpdateLog, transfers: WeightTransfers) -> None:
        self._changes = changes
        self._transfers = transfers
        #: By group, the name of the weights whose copy has cost it a restart. Its next start tries no copy of them,
        #: because some weights can never be copied.
        self._failed_copies: dict[str, WeightsName] = {}

    async def check(self, channel: Channel, name: WeightsName) -> str | None:
        """The group has loaded the files of the weights ``name``. Returns None, or why it must not serve."""
        has_failed_to_copy = self._failed_copies.pop(channel.place.name, None) == name
        found = WeightsIdentity(name, fingerprint=channel.lifecycle.identity.fingerprint)
        named = self._changes.named_weights(found)
        if named is None or not is_replaced(found, named):
            return None
        has_same_tokenizer = await self._has_same_tokenizer(name)
        has_peer = not has_failed_to_copy and self._transfers.has_donor(channel, named)
        remedy = choose_remedy(found, named, has_peer, has_same_tokenizer)
        if remedy is Remedy.COPY_FROM_PEER:
            logger.warning("The files of version %s were replaced, so %s copies it.", named.label, channel.lifecycle)
            if (why := await self._transfers.restore(channel, named)) is None:
                return None
            if self._transfers.has_partial_copy(channel):
                self._failed_copies[channel.place.name] = name
                return f"the model's files were replaced, and the copy of the earlier weights has failed: {why}"
            remedy = choose_remedy(found, named, False, has_same_tokenizer)
        if remedy is Remedy.STAY_OUT:
            return self._changes.give_up_files(name, "was replaced, and may have another tokenizer or configuration")
        return None  # `ConnectedGroups.compare_weights` gives it the new label

    async def copy_unloadable(self, channel: Channel, name: WeightsName) -> bool:
        """The group has failed to load the files of the weights ``name``. Returns whether a peer has supplied them."""
        named = self._changes.named_weights(WeightsIdentity(name))
        return named is not None and await self._transfers.restore(channel, named) is None

    async def _has_same_tokenizer(self, name: WeightsName) -> bool:
        files = self._changes.files_of(name)
        if files is None:
            return True  # the ranks check the files of the command line (`worker.model_files_check`)
        digest = await asyncio.to_thread(model_files.files_digest, files.path)
        return bool(digest) and digest == files.digest

"""With a multimodal model, SGLang's sockets carry msgpack instead of pickles."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.tokenizer_manager import run
from kevlar_testing.release_lines import needs_1_0_2

pytestmark = [pytest.mark.gate, needs_1_0_2("older releases pickle for multimodal models too")]


@pytest.fixture(autouse=True)
def multimodal_model(manager: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt.managers.mm_utils import ShmPointerMMData

    from sglang_kevlar.upstream.media_features import open_features

    for module in ("runtime_context", "managers.io_struct"):
        monkeypatch.setattr(f"sglang.srt.{module}.uses_multimodal_ipc", lambda: True)
    original = ShmPointerMMData.__setstate__
    monkeypatch.setattr(ShmPointerMMData, "__setstate__", lambda *arguments: open_features(original, *arguments))


async def submitted(manager: Any, features: torch.Tensor, **model_data: Any) -> Any:
    """The inputs that the frontend retains of a request that has gone through SGLang's sending code."""
    from sglang.srt.managers.io_struct import GenerateReqInput
    from sglang.srt.managers.req_types import Modality, MultimodalDataItem, MultimodalProcessorOutput

    class Inputs(MultimodalProcessorOutput):  # type: ignore[misc]
        shm_model_specific_data = True  # as the processors of OCR models have it

    call = GenerateReqInput(rid="r", input_ids=[1, 2, 3], sampling_params={"max_new_tokens": 1})
    call.normalize_batch_and_arguments()
    manager._init_req_state(call)
    message = await manager._tokenize_one_request(call)
    item = MultimodalDataItem(
        modality=Modality.IMAGE, feature=features, offsets=[(1, 1)], model_specific_data=model_data
    )
    message.mm_inputs = Inputs(mm_items=[item])
    await manager._media.keep(message.mm_inputs, None)
    await manager._send_one_request(message)
    return manager.failover.dispatcher.in_flight["r"].message.mm_inputs


def test_each_attempt_gets_the_features_and_the_models_data(manager: Any) -> None:
    from sglang.srt.managers import io_struct

    from sglang_kevlar.cluster import wire
    from sglang_kevlar.server.media import for_attempt

    features, crops = torch.rand(8, 8), torch.rand(1 << 19)

    async def test() -> None:
        retained, message = await submitted(manager, features, size=(2, 3), crops=crops), tokenized("r", [1, 2, 3])
        for _ in range(2):
            message.mm_inputs = for_attempt(retained, by_value=False)
            received = io_struct.msgpack_decode(io_struct.msgpack_encode(message))
            received.decode_ipc_fields()
            (item,) = received.mm_inputs.mm_items
            assert torch.equal(item.feature.materialize(), features)
            assert torch.equal(item.model_specific_data["crops"], crops)
            assert item.model_specific_data["size"] == (2, 3)
        message.mm_inputs = for_attempt(retained, by_value=True)
        assert torch.equal(wire.decode_request(wire.encode(message)).mm_inputs.mm_items[0].feature, features)

    run(manager, test)


def test_value_that_sglang_cannot_encode_fails_its_request_alone(manager: Any) -> None:
    from sglang_kevlar.core.group_source import CannotSendError
    from sglang_kevlar.server.media import for_attempt

    async def test() -> None:
        retained = await submitted(manager, torch.rand(8, 8), odd=object())
        with pytest.raises(CannotSendError, match="object"):
            for_attempt(retained, by_value=False)

    run(manager, test)


def test_request_that_only_a_pickle_could_carry_is_refused() -> None:
    from sglang_kevlar.core.failure import InvalidRequestError
    from sglang_kevlar.server.message_validation import check_request

    message = tokenized("r", [1, 2, 3])
    message.sampling_params.top_k = 16.0
    message.sampling_params.custom_params = {"limit": 5}
    check_request(message)
    message.sampling_params.custom_params = {"limit": 10**30}
    with pytest.raises(InvalidRequestError, match="out of range"):
        check_request(message)

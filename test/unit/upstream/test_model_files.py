"""SGLang's readers get the launch's copy of a model's files, and replaced weights must come with the same files."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import gguf
import pytest
from sglang.srt import hf_transformers
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.parser import conversation
from sglang.srt.parser.template_manager import TemplateManager
from transformers import AutoConfig, AutoTokenizer, GenerationConfig

from kevlar_testing.model_edits import edit_json, fine_tune, swap_tokens
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.causes import OutdatedLaunchError
from sglang_kevlar.upstream import model_files
from sglang_kevlar.worker.model_files_check import Flags, check

REMOTE_CODE = """from transformers import LlamaConfig

from .configuration_marks import MARK


class OwnConfig(LlamaConfig):
    model_type = "own"
    mark = MARK
"""


@pytest.fixture(autouse=True)
def launch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_files, "_folder", None)
    model_files.install(str(tmp_path / "run"))


@pytest.fixture
def model(models: Path, tmp_path: Path) -> Path:
    return shutil.copytree(models / "llama-f32", tmp_path / "model")


def keep(model: Path | str, **flags: object) -> None:
    unset = dict.fromkeys(("tokenizer_path", "speculative_draft_model_path", "chat_template", "completion_template"))
    model_files.keep(
        SimpleNamespace(**unset | {name: str(path) for name, path in flags.items()}, model_path=str(model))
    )


def copied(folder: Path) -> set[str]:
    copy = Path(model_files.copy_of(str(folder)))
    files = (Path(parent, name) for parent, _, names in os.walk(copy) for name in names)
    return {str(file.relative_to(copy)) for file in files if not file.is_symlink()}


def spoil(folder: Path) -> None:
    for file in folder.iterdir():
        if file.suffix != ".safetensors":
            file.write_text("spoiled")
    (folder / "hf_quant_config.json").write_text("spoiled")


def add_remote_code(model: Path) -> None:
    (model / "configuration_own.py").write_text(REMOTE_CODE)
    (model / "configuration_marks.py").write_text("MARK = 'first'\n")
    edit_json(model / "config.json", model_type="own", auto_map={"AutoConfig": "configuration_own.OwnConfig"})


# --- the copy


@pytest.mark.parametrize("damage", [spoil, shutil.rmtree])
def test_readers_get_the_launchs_files_and_keep_the_users_path(model: Path, damage: Callable[[Path], None]) -> None:
    template = (model / "chat_template.jinja").read_text()
    keep(model)
    damage(model)
    config = ModelConfig(str(model))
    assert config.model_path == config.hf_config._name_or_path == str(model)
    assert config.hf_generation_config.eos_token_id == [2, 0]
    assert conversation.get_model_type(str(model)) == "llama"
    assert hf_transformers.get_tokenizer(str(model)).chat_template == template
    assert AutoConfig.from_pretrained(model).model_type == "llama"


def test_a_processor_is_read_from_the_copy(models: Path, tmp_path: Path) -> None:
    keep(model := shutil.copytree(models / "vision-f32", tmp_path / "model"))
    spoil(model)
    assert hf_transformers.get_processor(str(model), model_name=str(model)).image_processor is not None


def test_a_tokenizer_a_draft_and_a_template_of_their_own_are_copied(model: Path, tmp_path: Path) -> None:
    tokenizer, draft = (shutil.copytree(model, tmp_path / name) for name in ("tokenizer", "draft"))
    (template := tmp_path / "own.jinja").write_text("first")
    keep(model, tokenizer_path=tokenizer, speculative_draft_model_path=draft, chat_template=template)
    for folder in (tokenizer, draft):
        spoil(folder)
    template.unlink()
    model_config = SimpleNamespace(hf_config=hf_transformers.get_config(str(model), trust_remote_code=False))
    manager = SimpleNamespace(tokenizer=hf_transformers.get_tokenizer(str(tokenizer)), model_config=model_config)
    TemplateManager().load_chat_template(manager, str(template), str(model))
    assert manager.tokenizer.chat_template == "first"
    assert hf_transformers.get_config(str(draft), trust_remote_code=False).model_type == "llama"


def test_remote_code_and_its_imports_are_read_from_the_copy(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(model.with_name("modules")))
    monkeypatch.syspath_prepend(model.with_name("modules"))
    add_remote_code(model)
    keep(model)
    spoil(model)
    assert AutoConfig.from_pretrained(str(model), trust_remote_code=True).mark == "first"


@pytest.mark.parametrize("path", ["org/Mistral-Small-4", "./org/Mistral-Small-4/", "org/../org/Mistral-Small-4"])
def test_a_copy_has_the_words_of_its_path(model: Path, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(model.parent)
    shutil.copytree(model, "org/Mistral-Small-4")
    keep(path)
    copy = model_files.copy_of(path)
    assert copy.startswith(f"{model.parent}/run/") and copy.endswith("/org/Mistral-Small-4")
    assert Path(copy, "model.safetensors").samefile("org/Mistral-Small-4/model.safetensors")


def test_a_trainers_other_files_are_linked(model: Path) -> None:
    expected = {file.name for file in model.iterdir()} - {"model.safetensors"}
    shutil.copytree(model, model / "checkpoint-500")
    for name in ("optimizer.pt", "train.json", "tokens.jsonl", "events.out.tfevents"):
        (model / name).write_bytes(bytes(model_files.MAX_UNKNOWN_FILE_BYTES + 1))
    (model / "loop").symlink_to(model / "loop")
    (model / "additional_chat_templates").mkdir()
    (model / "additional_chat_templates/tools.jinja").write_text("tools")
    (model / "2_Dense").mkdir()
    for name in ("config.json", "model.safetensors"):
        (model / "2_Dense" / name).touch()
    keep(model)
    assert copied(model) == {*expected, "additional_chat_templates/tools.jinja", "2_Dense/config.json"}
    assert Path(model_files.copy_of(str(model)), "train.json").is_file()


def test_the_models_files_are_copied_before_any_number_of_others(model: Path) -> None:
    for number in range(model_files.MAX_COPIED_FILES):
        (model / f"a{number}.json").touch()
    keep(model)
    assert len(copied(model)) == model_files.MAX_COPIED_FILES and {"config.json", "tokenizer.json"} < copied(model)


def test_an_unreadable_file_is_linked(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda file, _: file.name != "made.json")
    keep(model)
    assert "config.json" in copied(model) and "made.json" not in copied(model)


def test_without_space_the_folder_itself_is_read(model: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    keep(model)
    assert not model_files.has_copy(str(model)) and "so restarts read it again" in caplog.text
    fine_tune(model)
    assert hf_transformers.get_tokenizer(str(model)).name_or_path == str(model)
    swap_tokens(model)
    with pytest.raises(OutdatedLaunchError, match="may have another tokenizer"):
        hf_transformers.get_tokenizer(str(model))


def write_gguf(file: Path, words: list[str]) -> None:
    writer = gguf.GGUFWriter(file, "llama")
    writer.add_block_count(1)
    writer.add_tokenizer_model("gpt2")
    writer.add_token_list(words)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()


@pytest.mark.parametrize("reader", ["get_config", "get_tokenizer"])
@pytest.mark.parametrize("is_beside", [False, True])
def test_no_process_starts_with_a_gguf_file_that_may_have_another_tokenizer(
    tmp_path: Path, reader: str, is_beside: bool
) -> None:
    write_gguf(file := tmp_path / "model.gguf", ["a", "b"])
    keep(file)
    write_gguf(file, ["a", "b"])
    model_files.check_unchanged(str(file))
    if is_beside:
        (tmp_path / "tokenizer_config.json").write_text("{}")
    else:
        write_gguf(file, ["b", "a"])
    with pytest.raises(OutdatedLaunchError, match=r"model\.gguf was replaced"):
        getattr(hf_transformers, reader)(str(file), trust_remote_code=False)


def test_a_copy_follows_weights_that_are_split_anew(model: Path) -> None:
    keep(model)
    (model / "model.safetensors").rename(model / "model-1.safetensors")
    model_files.link_weights(str(model))
    weights = Path(model_files.copy_of(str(model))).glob("*.safetensors")
    assert [file.name for file in weights] == ["model-1.safetensors"]


# --- replaced weights


def check_folder(model: Path, **flags: object) -> None:
    check(WeightFiles(str(model)), Flags(str(model), str(model), trust_remote_code=True)._replace(**flags))


def save_again(model: Path) -> None:
    """As a trainer does, which loads the model without the launch's wrappers."""
    source = str(shutil.copytree(model, model.with_name("source")))
    config, tokenizer = AutoConfig.from_pretrained(source), AutoTokenizer.from_pretrained(source)
    config.use_cache, config.dtype = False, "bfloat16"
    tokenizer("a batch", padding=True, truncation=True, max_length=8)
    tokenizer.pad_token = tokenizer.eos_token
    parts = [config, tokenizer]
    if (model / "generation_config.json").exists():
        parts.append(GenerationConfig.from_pretrained(source))
    else:
        parts.append(GenerationConfig.from_model_config(config))
    if (model / "preprocessor_config.json").exists():
        parts.append(hf_transformers.get_processor(source))
    for part in parts:
        part.save_pretrained(model)


def save_in_an_editor(model: Path) -> None:
    for file in model.iterdir():
        if file.suffix in (".json", ".jinja"):
            text = file.read_text()
            if file.suffix == ".json":
                text = json.dumps(dict(reversed(json.loads(text).items())), indent=1)
            file.write_text(f"{text}\n", encoding="utf-8-sig", newline="\r\n")


def move_the_template(model: Path) -> None:
    edit_json(model / "tokenizer_config.json", chat_template=(model / "chat_template.jinja").read_text())
    (model / "chat_template.jinja").unlink()


def align_special_tokens(model: Path) -> None:
    edit_json(model / "config.json", bos_token_id=None, eos_token_id=2)
    edit_json(model / "generation_config.json", bos_token_id=None, eos_token_id=[0, 2])


def leave_only_weights(model: Path) -> None:
    for file in model.glob("*.j*"):
        file.unlink()


def add_notes(model: Path) -> None:
    for name in ("README.md", "trainer_state.json", "train.py"):
        (model / name).write_text("new")


@pytest.mark.parametrize(
    "edit", [save_again, save_in_an_editor, move_the_template, align_special_tokens, leave_only_weights, add_notes]
)
def test_replaced_weights_may_come_with_the_same_files_in_another_form(model: Path, edit) -> None:
    keep(model)
    fine_tune(model)
    edit(model)
    check_folder(model)


@pytest.mark.parametrize("name", ["draft", "qwen3.5-vision", "gpt-oss"])
def test_other_architectures_may_be_saved_again(models: Path, tmp_path: Path, name: str) -> None:
    keep(model := shutil.copytree(models / f"{name}-f32", tmp_path / "model"))
    (model / "model.safetensors").write_bytes((models / "llama-f32/model.safetensors").read_bytes())
    save_again(model)
    check_folder(model)


@pytest.mark.parametrize(
    ("part", "edit"),
    [
        ("tokenizer", swap_tokens),
        ("tokenizer", lambda model: (model / "tokenizer.json").write_text("{")),
        ("chat template", lambda model: (model / "chat_template.jinja").write_text("other")),
        ("configuration", lambda model: edit_json(model / "config.json", rms_norm_eps=0.1)),
        ("generation configuration", lambda model: edit_json(model / "generation_config.json", repetition_penalty=2.0)),
        ("set of stop tokens", lambda model: edit_json(model / "generation_config.json", eos_token_id=7)),
        ("quantization", lambda model: (model / "hf_quant_config.json").write_text("{}")),
        ("remote code", lambda model: (model / "modeling_own.py").write_text("raise SystemExit")),
    ],
)
def test_replaced_weights_with_other_files_are_refused(model: Path, part: str, edit) -> None:
    keep(model)
    edit(model)
    check_folder(model)
    fine_tune(model)
    with pytest.raises(OutdatedLaunchError, match=rf"come with another {part} than .*\({model}/\w+\.\w+\)"):
        check_folder(model)


def test_replaced_weights_with_another_processor_are_refused(models: Path, tmp_path: Path) -> None:
    keep(model := shutil.copytree(models / "vision-f32", tmp_path / "model"))
    (model / "model.safetensors").write_bytes((models / "llama-f32/model.safetensors").read_bytes())
    edit_json(model / "preprocessor_config.json", image_mean=[0.1, 0.2, 0.3])
    with pytest.raises(OutdatedLaunchError, match="another processor"):
        check_folder(model)


def test_weights_that_were_only_copied_are_not_replaced(model: Path) -> None:
    keep(model)
    model_files.accept_weights(WeightFiles(str(model)).identify())
    Path(shutil.copy(model / "model.safetensors", model / "copy")).replace(model / "model.safetensors")
    swap_tokens(model)
    check_folder(model)


def test_files_that_flags_replace_are_not_compared(model: Path, tmp_path: Path) -> None:
    tokenizer = shutil.copytree(model, tmp_path / "tokenizer")
    (template := tmp_path / "own.jinja").write_text("first")
    keep(model, tokenizer_path=tokenizer, chat_template=template)
    fine_tune(model)
    swap_tokens(model)
    (tokenizer / "chat_template.jinja").write_text("other")
    flags = {"tokenizer_path": str(tokenizer), "chat_template": str(template)}
    check_folder(model, **flags)
    template.write_text("second")
    with pytest.raises(OutdatedLaunchError, match=r"another chat template .*own\.jinja"):
        check_folder(model, **flags)

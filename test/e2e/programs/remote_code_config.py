"""The configuration.py of a checkpoint with remote code. The test's copy names the checkpoint's model type."""

from transformers import PretrainedConfig


class Config(PretrainedConfig):
    model_type = "MODEL_TYPE"

# For SGLang 0.5, with nothing to translate: the switches that later releases have removed are off.
model-path: Qwen/Qwen3-8B
tp-size: 4
max-loras-per-batch: 3
enable-dp-attention: false
enable-pdmux: false
disable-cuda-graph: false
enable-nvidia-megakernel: false
speculative-skip-dp-mlp-sync: false

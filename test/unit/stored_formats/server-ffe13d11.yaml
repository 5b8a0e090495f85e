# For SGLang 0.5, with flags and values that 1.0 has renamed or removed.
model-path: Qwen/Qwen3-8B
tp-size: 4
dp-size: 2
enable-dp-attention: true
enable-pdmux: false
tool-call-parser: qwen25
max-loras-per-batch: 3
disable-cuda-graph: true
sm-group-num: 8
cuda-graph-tc-compiler: eager
hang-timeout: 45.5

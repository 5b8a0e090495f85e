# For SGLang 0.5, with flags and values that 1.0 has renamed or removed.
image: {repository: sglang-kevlar, tag: test-sglang0.5}
auth: {existingSecret: keys}
model:
  path: org/model
  tpSize: 4
  args: [--dp-size=2, --enable-dp-attention, --tool-call-parser, qwen25, --max-loras-per-batch=3, --show-time-cost]

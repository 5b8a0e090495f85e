# Flags of SGLang and of SGLang-Kevlar, with each kind of value.
model-path: Qwen/Qwen3-8B
served-model-name: für-alle
tp-size: 2
mem-fraction-static: 0.85
enable-metrics: true
trust-remote-code: false
json-model-override-args: {"rope_theta": 1000000}
chat-template:
worker-groups: 3
standby-groups: 1
hang-timeout: 45.5
keep-kv: off
device-failover: on
spare-gpus: [6, 7]
allow-chaos: true
allow-version-skew: true
disable-features:
  - reset
  - hub-pins
  - kv-audit

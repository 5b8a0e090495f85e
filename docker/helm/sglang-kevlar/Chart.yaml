apiVersion: v2
name: sglang-kevlar
description: Fault-tolerant SGLang serving, as siblings behind routers, as frontends with remote replicas, or as routers alone
# The version of the templates. `image.tag` selects the version of SGLang-Kevlar.
version: 0.6.0
# For unhealthyPodEvictionPolicy. The suffix admits the version strings of managed clusters.
kubeVersion: ">=1.27.0-0"
keywords: [sglang, llm, inference, failover]

apiVersion: v2
name: sglang-kevlar
description: Fault-tolerant SGLang serving, as a server with its own model replicas or as a router in front of SGLang pods
# The version of the templates. `image.tag` selects the version of SGLang-Kevlar.
version: 0.5.0
# For unhealthyPodEvictionPolicy. The suffix admits the version strings of managed clusters.
kubeVersion: ">=1.27.0-0"
keywords: [sglang, llm, inference, failover]

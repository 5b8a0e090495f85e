name: Bug report
description: A request failed or changed during a failover, a replica did not recover, or something else is broken.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** [SECURITY.md](../blob/HEAD/SECURITY.md) says how to report it privately.

        Remove API keys, cluster keys and private prompts from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include what the client received (HTTP status, error body, or where the stream stopped).
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: >-
        The full launch command of each server, router and worker group, the model, a request, and the fault, if there
        was one (which process was killed, hung or restarted).
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `sglang-kevlar --version`. In a checkout, add `git rev-parse --short HEAD`.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: >-
        GPUs and driver (`nvidia-smi`) or CPU, operating system, Python version, number of hosts, and how it is deployed
        (pip, Docker, Kubernetes). For a router, add the SGLang version of its workers.
    validations:
      required: true
  - type: dropdown
    id: stock
    attributes:
      label: Does it also happen with unmodified SGLang?
      description: Add `--stock` to the server's command to run SGLang's own server with the same flags.
      options:
        - Not tried, or it needs a failover
        - Only with SGLang-Kevlar
        - Also with unmodified SGLang
    validations:
      required: true
  - type: textarea
    id: verify
    attributes:
      label: Report of `sglang-kevlar verify`
      description: >-
        If you have free devices, run `sglang-kevlar verify MODEL` with your server's flags, and attach `report.json` or
        `report.html`. They contain no prompt, key or host name. For a router, paste the output of
        `sglang-kevlar verify --worker-urls URL`.
  - type: textarea
    id: status
    attributes:
      label: Server status
      description: >-
        If the server still runs, the output of `sglang-kevlar ctl status` and `sglang-kevlar ctl failovers` (with
        `--url` for another address), or of `curl http://HOST:PORT/kevlar/status`.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: >-
        The server log from shortly before the problem, with any traceback and the JSON event lines (`failover`,
        `redirect`, `refused`). If a process was killed by SIGKILL, add the end of `dmesg`.
      render: text

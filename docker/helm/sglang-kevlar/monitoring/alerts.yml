# A critical alert means that clients are harmed. Targets with the same `service` label, in one `namespace`, stand in for
# each other; the Prometheus operator sets both. A target without that label counts as the only one of its kind.
groups:
  - name: sglang-kevlar
    rules:
      - alert: KevlarFrontendGone
        expr: up{job="sglang-kevlar"} == 0 unless on (namespace, service) up{job="sglang-kevlar", service!=""} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Frontend {{ $labels.instance }} is down, and no other one of its service is up"
          description: The launcher restarts the frontend, and its worker groups keep running. Check the launcher's log.

      - alert: KevlarServiceGone
        # A pod that is deleted, or whose node is lost, is no target any more, so no other rule sees it.
        # With kube-state-metrics, a Service that was itself deleted pages nobody.
        expr: |
          max by (namespace, service) (max_over_time(up{job="sglang-kevlar", service!=""}[6h])) == 1
          unless on (namespace, service) up{job="sglang-kevlar"}
          unless on (namespace, service) (
            max_over_time(kube_service_info[6h]) unless on (namespace, service) kube_service_info
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "All pods of the service {{ $labels.service }} are gone"
          description: Check why no new pod is scheduled. The alert lasts for 6 hours at most. Silence it if you have removed the pods.

      - alert: KevlarNoGroupServes
        # A router whose workers were all removed has no series of any group, but it always reports held requests.
        # Siblings or the other frontends of its service cover an outage as long as no request waits here.
        expr: |
          (max by (instance) (sglang_kevlar_group_ready) or 0 * max by (instance) (sglang_kevlar_held_requests)) == 0
          unless on (instance) (
            sglang_kevlar_held_requests == 0 and on (instance) sglang_kevlar_siblings_available > 0
            or sglang_kevlar_held_requests == 0 and on (namespace, service) sglang_kevlar_group_ready{service!=""} == 1
          )
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "No worker group (model replica) of {{ $labels.instance }} is ready"
          description: Requests are held for --hold-timeout, then fail with 503. `cause` in /kevlar/status says why each group is down.

      - alert: KevlarInstanceDown
        # What the two alerts above leave out, once it has lasted longer than a start.
        expr: max by (instance) (up{job="sglang-kevlar"}) == 0 or max by (instance) (sglang_kevlar_group_ready) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not served for 15 minutes"
          description: Other pods may be covering for it. Check its log and its node.

      - alert: KevlarPodUnprotected
        # The other states follow from the flags and the pods' nodes, or have alerts of their own.
        expr: sglang_kevlar_sibling_protection{state=~"no_sibling|no_kv_holder"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Siblings do not protect {{ $labels.instance }}: {{ $labels.state }}"
          description: After a crash its requests would wait for the restart (no_sibling), or be recomputed (no_kv_holder). ctl status says why.

      - alert: KevlarCapacityLost
        # A sum instead of one alert per group, because a standby group does not serve until another group fails.
        expr: sum by (instance) (sglang_kevlar_group_ready) < sum by (instance) (sglang_kevlar_wanted_groups)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} worker groups of {{ $labels.instance }} are ready, fewer than expected"
          description: A group fails to restart, or is drained. /kevlar/status names the group and the cause.

      - alert: KevlarGroupsKeepDying
        expr: sum by (instance, group) (increase(sglang_kevlar_failovers_total{cause!~"operator|left"}[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "Worker group {{ $labels.group }} of {{ $labels.instance }} failed over {{ $value | humanize }} times in 15 minutes"
          description: Failover hides the crashes from clients, but the hardware or the model may be faulty. /kevlar/status has the causes.

      - alert: KevlarGroupSlow
        expr: sglang_kevlar_group_slowdown > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Worker group {{ $labels.group }} of {{ $labels.instance }} is {{ $value | humanize }} times slower than comparable groups"
          description: The group gets less traffic, and is not restarted. Check its GPUs for throttling, and its host for other workloads.

      - alert: KevlarRequestsRefused
        expr: sum by (instance, kind) (increase(sglang_kevlar_refused_requests_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} requests failed ({{ $labels.kind }}) in 5 minutes"
          description: The log has the id and the reason of each failed request (logger sglang_kevlar.events).

      - alert: KevlarRequestsWait
        expr: sglang_kevlar_held_requests > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} requests are held at {{ $labels.instance }}, waiting for a worker group"
          description: The load exceeds the capacity, or no group is ready. Requests beyond --hold-queue or --hold-timeout fail with 503.

      - alert: KevlarRedirectsAreSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(sglang_kevlar_redirect_stall_seconds_bucket[15m]))) > 5
        labels: {severity: warning}
        annotations:
          summary: "Migrated requests stalled for {{ $value | humanizeDuration }} (p99)"
          description: Long contexts are recomputed (see KevlarNoShadow), or the remaining groups have no free capacity.

      - alert: KevlarNoShadow
        # Only for ready groups, because a starting group does not replicate yet.
        expr: sglang_kevlar_shadow_linked == 0 and on (instance, group) sglang_kevlar_group_ready == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The KV cache of worker group {{ $labels.group }} of {{ $labels.instance }} is not replicated"
          description: If the group crashes, the contexts of its requests are recomputed. Check its shadow (KV cache replication) in /kevlar/status.

      - alert: KevlarShadowIsBehind
        expr: sglang_kevlar_shadow_lag_seconds > 10
        for: 2m
        labels: {severity: info}
        annotations:
          summary: "KV cache replication of worker group {{ $labels.group }} lags by {{ $value | humanizeDuration }}"
          description: The link to the group that stores the KV, or --shadow-bandwidth, is too slow for this load.

      - alert: KevlarShadowIsWrong
        expr: sglang_kevlar_shadow_wrong_blocks > 0
        labels: {severity: critical}
        annotations:
          summary: "The audit found corrupt replicated KV in the store of worker group {{ $labels.group }}"
          description: Audited requests were recomputed and are correct; other responses may be wrong. Restart with --shadow-memory 0, and report the bug.

      - alert: KevlarSilentCorruption
        expr: sum by (instance, kind) (increase(sglang_kevlar_audits_total{result="corrupt"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "An audit ({{ $labels.kind }}) found a worker of {{ $labels.instance }} that responds with wrong output"
          description: ctl status names the group and shows whether it is repaired. The log lists the affected requests (event affected_requests).

      - alert: KevlarWeightsDiffer
        expr: sglang_kevlar_group_weights_differ == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Worker group {{ $labels.group }} of {{ $labels.instance }} has other weights than the rest since its restart"
          description: SGLang loses weight updates when it restarts. ctl status names the weights, and says whether the worker is outdated. Update the worker.

      - alert: KevlarDeviceQuarantined
        expr: sglang_kevlar_device_quarantined == 1
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.device }} ({{ $labels.uuid }}) of {{ or $labels.host $labels.instance }} is quarantined"
          description: ctl devices shows the reason, and the layout in which its worker group runs meanwhile. Repair or reset the GPU or its node.

      - alert: KevlarGroupNotRestored
        expr: sglang_kevlar_group_displaced == 1 unless on (instance) sglang_kevlar_device_quarantined == 1
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Worker group {{ $labels.name }} of {{ $labels.instance }} is not back on its own GPUs after their repair"
          description: ctl devices says why. The last serving group, and one that kept failing on its own GPUs, return only on an order. Run ctl restore.

      - alert: KevlarFeatureSwitchedOff
        expr: sglang_kevlar_feature_off{cause=~"self-check|crash|other groups|safe mode"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.feature }} is off in worker group {{ $labels.group }} of {{ $labels.instance }}"
          description: Requests still fail over. ctl features shows the reason; please report it. ctl enable turns the feature on again.

      - alert: KevlarBatchesLimited
        expr: sglang_kevlar_batch_limit == 1
        labels: {severity: warning}
        annotations:
          summary: "Worker group {{ $labels.group }} of {{ $labels.instance }} runs smaller batches after crashes"
          description: "To keep the limit, start with {{ $labels.flags }}. ctl features says how long it lasts, and ctl disable batch-limit lifts it."

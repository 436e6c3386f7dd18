# Alerts of yrnode, for Prometheus 2.42 and later (`promtool check rules`, `promtool test rules alerts_test.yaml`).
#
# severity: critical = requests fail, or soon will: act at once. warning = it can wait until the morning.
# With the intervals of scrape.yaml, an outage or a dead machine fires an alert within two minutes. Other failures that
# yrnode repairs by itself cause none. A group that restarts has to load its weights, which takes up to half an hour
# (`start_timeout`) for the largest models: for so long, a starting component alone causes no alert either.
# `runbook` names the section of docs/runbook.md.
groups:
  - name: yrnode
    rules:
      - alert: YrnodeDown
        expr: up{job="yrnode"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No response from {{ $labels.node }}: its machine or its yrnode is down'
          description: >-
            {{ $labels.instance }} has not responded for a minute. Run yrnode status on another node: it shows whether
            the machine responds, whether requests are served, and what to do.
          runbook: docs/runbook.md#yrnodedown

      - alert: YrnodeNotScraped
        expr: absent(up{job="yrnode"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus scrapes no yrnode
          description: >-
            The job "yrnode" has no targets, so other alerts of yrnode may not fire. Add the nodes to the configuration of
            Prometheus.
          runbook: docs/runbook.md#yrnodenotscraped

      - alert: YrnodeNotServing
        expr: max(yrnode_service_state{state="not-serving"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster does not serve requests
          description: >-
            Requests have not been served for a minute. Run yrnode status on any node: it shows the cause, its node,
            when the service is expected back, and whether you have to act.
          runbook: docs/runbook.md#yrnodenotserving

      - alert: YrnodeReduced
        expr: max(yrnode_service_state{state="reduced"}) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: The cluster serves without one of its groups or ranks
          description: >-
            Requests are served, but for 2 hours not all ranks have been ready and in the router. Run yrnode status on
            any node: it shows the group, the cause, and what to do.
          runbook: docs/runbook.md#yrnodereduced

      - alert: YrnodeDeployUnfinished
        expr: max(yrnode_problems{kind=~"wrong-image|deploy-unfinished"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: A replica stays down until its containers are replaced
          description: >-
            Its hosts have different images, or a deployment has left one without a running container. Run yrnode status
            on any node to see which, and yrnode deploy with your cluster file on any machine with ssh to the hosts.
          runbook: docs/runbook.md#yrnodedeployunfinished

      - alert: YrnodeWrongAnswers
        expr: max(yrnode_problems{kind=~"wrong-answers|model-collapsed"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A rank may give wrong responses
          description: >-
            Clients may get wrong responses with status 200. Run yrnode status on any node: it shows the rank, the
            evidence, and the group to restart.
          runbook: docs/runbook.md#yrnodewronganswers

      - alert: YrnodeVirtualIP
        expr: max(yrnode_problems{kind="virtual-ip"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The virtual IP has no holder or several
          description: >-
            Clients cannot connect, or their connections are reset, and the relays do not count these requests as lost.
            Run yrnode status on any node: it names the nodes.
          runbook: docs/runbook.md#yrnodevirtualip

      - alert: YrnodePausedForLong
        expr: max(yrnode_problems{kind="paused"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Healing has been paused for 30 minutes
          description: >-
            Paused components are not restarted if they fail. yrnode status shows who requested the pause, and why. To
            end it, run yrnode resume.
          runbook: docs/runbook.md#yrnodepausedforlong

      - alert: YrnodeNodeNotReady
        expr: >-
          count by (node) ((yrnode_component_should_run == 1) unless on (node, component) (yrnode_component_ready == 1))
          unless on (node) (
            (yrnode_component_state{state="starting"} == 1)
            unless on (node, component) (
              max_over_time(yrnode_component_ready[30m]) == 0
              and min_over_time(yrnode_component_should_run[30m]) == 1
              and yrnode_component_ready offset 30m == 0
            )
          )
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} is not ready, and no component there is starting'
          description: >-
            {{ $value }} component(s) on {{ $labels.node }} should run, but have not been ready for 10 minutes without
            any start, or for 40 minutes with starts. Run yrnode status on that node: it shows what each of them waits
            for.
          runbook: docs/runbook.md#yrnodenodenotready

      - alert: YrnodeComponentFailed
        expr: >-
          (yrnode_component_state{state="failed"} == 1)
          * on (node, component, tier) group_left (reason) yrnode_component_cause
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} has failed and is not restarted'
          description: >-
            {{ $labels.component }} on {{ $labels.node }} has failed ({{ $labels.reason }}). yrnode status shows the
            cause, and the commands to run after you have corrected it.
          runbook: docs/runbook.md#yrnodecomponentfailed

      - alert: YrnodeComponentHeld
        expr: >-
          (yrnode_component_state{state="cleaning"} == 1)
          * on (node, component, tier) group_left (reason)
          yrnode_component_cause{reason=~"leftovers|port-in-use|device-busy|task-limit|insufficient-memory|disk-full|port-filter|internal-error"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} cannot start'
          description: >-
            The start of {{ $labels.component }} on {{ $labels.node }} has been waiting for 5 minutes ({{ $labels.reason
            }}): a port or NPU is in use, a directory cannot be written, a disk is full, or clients of a dead worker still use
            its memory. yrnode status shows which. After that is resolved, the component starts by itself.
          runbook: docs/runbook.md#yrnodecomponentheld

      - alert: YrnodeGroupFailed
        expr: max by (group) (yrnode_group_state{state="failed"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has failed and is not restarted
          description: >-
            {{ $labels.group }} has reached its restart limit, or its configuration is invalid. yrnode status shows the
            cause, its node, and the commands to run after you have corrected it.
          runbook: docs/runbook.md#yrnodegroupfailed

      - alert: YrnodeGroupWaitsForNode
        expr: max by (group, peer) (yrnode_group_waiting_for_peer) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Group {{ $labels.group }} cannot start: it waits for {{ $labels.peer }}'
          description: >-
            {{ $labels.group }} has stopped on all nodes, and starts again only when {{ $labels.peer }} has stopped its
            part and removed the leftovers. That node is absent, or cannot end a process or run the revision. Run
            yrnode status on it.
          runbook: docs/runbook.md#yrnodegroupwaitsfornode

      - alert: YrnodeRestartsOften
        expr: >-
          sum by (node, component) (increase(yrnode_component_restarts_total{
            reason=~"exited|killed|out-of-memory|check-failed|hung|model-collapsed|engine-fault|start-timeout|start-failed"
          }[1h])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} restarts repeatedly'
          description: >-
            {{ $labels.component }} on {{ $labels.node }} was restarted {{ $value | printf "%.0f" }} times within an
            hour because of its own failures. Run yrnode events on that node: it shows the cause of each restart.
          runbook: docs/runbook.md#yrnoderestartsoften

      - alert: YrnodeRecoversOften
        expr: max by (group) (increase(yrnode_engine_recoveries_total[1h])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: The engines of {{ $labels.group }} fail repeatedly
          description: >-
            {{ $labels.group }} has begun {{ $value | printf "%.0f" }} recoveries without a restart within an hour, and
            each may abort requests. Run yrnode incidents: it shows the cause of each.
          runbook: docs/runbook.md#yrnoderecoversoften

      - alert: YrnodeRequestsLost
        expr: sum by (node) (increase(yrnode_relay_requests_total{outcome="lost"}[10m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: Clients of the relay on {{ $labels.node }} lose requests
          description: >-
            Within 10 minutes, {{ $value | printf "%.0f" }} requests have ended with an error that no retry could
            prevent. The web page lists them with their ranks. Run yrnode incidents on any node to find the cause.
          runbook: docs/runbook.md#yrnoderequestslost

      # Change the limit of 20 s to what your clients accept.
      - alert: YrnodeHighLatency
        expr: >-
          histogram_quantile(0.9, sum by (node, model, le) (rate(yrnode_relay_ttft_seconds_bucket[5m]))) > 20
          and sum by (node, model) (increase(yrnode_relay_ttft_seconds_count[5m])) >= 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients wait long for the first token of {{ $labels.model }}
          description: >-
            For 10 minutes, the 90th percentile of TTFT at the relay on {{ $labels.node }} has been above its limit. It
            is now {{ $value | printf "%.0f" }} s. Run yrnode status on any node: it shows where requests are waiting.
          runbook: docs/runbook.md#yrnodehighlatency

      - alert: YrnodeRankHung
        expr: >-
          increase(yrnode_component_restarts_total{reason="hung"}[30m]) > 0
          or yrnode_component_cause{reason="hung"} == 1
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} has hung'
          description: >-
            {{ $labels.component }} on {{ $labels.node }} was running, but did not work: two checks failed together.
            yrnode restarts it, unless its group continues without it. Save its log and the output of yrnode events
            before they are rotated.
          runbook: docs/runbook.md#yrnoderankhung

      - alert: YrnodeEtcdUnavailable
        expr: yrnode_etcd_available == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: etcd is unavailable for {{ $labels.node }}
          description: >-
            etcd has not responded to {{ $labels.node }} for a minute. That alone stops no rank, but groups
            cannot restart, and a worker exits if the outage is longer than its node_dead_timeout. Run yrnode status on
            the nodes of etcd.
          runbook: docs/runbook.md#yrnodeetcdunavailable

      - alert: YrnodeEtcdRejectsWrites
        expr: yrnode_etcd_rejects_writes == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: etcd rejects writes because of an alarm or missing rights
          description: >-
            Reported by {{ $labels.node }}. No worker can start and no group can restart until etcd accepts writes
            again. yrnode status shows the commands that help.
          runbook: docs/runbook.md#yrnodeetcdrejectswrites

      - alert: YrnodeEtcdNearlyFull
        expr: yrnode_check_status{component="etcd", check="alarms"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The database of etcd on {{ $labels.node }} is nearly full, or etcd has an alarm
          description: >-
            Check {{ $labels.check }} of {{ $labels.component }} on {{ $labels.node }} fails: the database uses more
            than 90 % of its quota, or a member has an alarm. At 100 % etcd rejects all writes. Compact and defragment
            it.
          runbook: docs/runbook.md#yrnodeetcdnearlyfull

      - alert: YrnodeWorkerOutOfRing
        expr: >-
          (yrnode_check_status{component="worker", check=~"ring|registration"} == 0)
          and on (node, component) (yrnode_component_state{state=~"ready|unhealthy"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The worker on {{ $labels.node }} is running, but missing in the ring
          description: >-
            Check {{ $labels.check }} of {{ $labels.component }} on {{ $labels.node }} fails: other workers do not use
            this one, so other nodes cannot find what is cached here. If yrnode does not repair it within 2 minutes, run
            yrnode restart cache.
          runbook: docs/runbook.md#yrnodeworkeroutofring

      - alert: YrnodeCacheOff
        expr: yrnode_cache_use{use=~"connector-inactive|worker-not-ready|failing"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} does not use the external cache'
          description: >-
            For 15 minutes {{ $labels.component }} on {{ $labels.node }} has not been able to use the external cache
            ({{ $labels.use }}). Run yrnode cache: it shows the hit rates, the failed calls and the last error.
          runbook: docs/runbook.md#yrnodecacheoff

      - alert: YrnodeCacheCold
        expr: yrnode_cache_use{use="no-hits"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.component }} on {{ $labels.node }} has no hits in the external cache'
          description: >-
            For an hour {{ $labels.component }} on {{ $labels.node }} has queried the external cache with almost no hits,
            although its worker has been running for long. The prompts may have nothing in common, or the cache loses
            its values: run yrnode kv-check.
          runbook: docs/runbook.md#yrnodecachecold

      - alert: YrnodeCheckFails
        expr: >-
          (yrnode_check_status == 0)
          and on (node, component) (yrnode_component_state{state="ready"} == 1)
          unless yrnode_check_status{component=~"worker|etcd", check=~"ring|registration|alarms"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Check {{ $labels.check }} of {{ $labels.component }} on {{ $labels.node }} fails
          description: >-
            Check {{ $labels.check }} of {{ $labels.component }} on {{ $labels.node }} has failed for 10 minutes, and
            causes no restart: it only observes, or needs a second check that fails too. yrnode status shows what it has
            found.
          runbook: docs/runbook.md#yrnodecheckfails

      - alert: YrnodeDiskTrouble
        expr: yrnode_node_check_status{check!~"address|name"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Check {{ $labels.check }} on {{ $labels.node }} fails: a disk is full, read-only or does not respond, or a log is not rotated'
          description: >-
            Starts on {{ $labels.node }} may wait until its directories can be written. yrnode status shows the
            directory, and its mount or the component that fills it.
          runbook: docs/runbook.md#yrnodedisktrouble

      - alert: YrnodeResourceLow
        expr: yrnode_resource_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.resource }} on {{ $labels.node }} is nearly used up'
          description: >-
            A component on {{ $labels.node }} may fail when the limit of {{ $labels.resource }} is reached. yrnode status
            shows the process, its use, the limit, and how to raise it.
          runbook: docs/runbook.md#yrnoderesourcelow

      - alert: YrnodeNodeConflict
        expr: yrnode_node_check_status{check=~"address|name"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The {{ $labels.check }} of {{ $labels.node }} is missing or used twice'
          description: >-
            Another machine uses the address or name of {{ $labels.node }}, or this machine has the wrong addresses.
            yrnode status names the address and the other machine.
          runbook: docs/runbook.md#yrnodenodeconflict

      - alert: YrnodeLoopSlow
        expr: >-
          sum by (node) (rate(yrnode_reconcile_duration_seconds_count[5m])) < 0.5
          or histogram_quantile(0.9, sum by (node, le) (rate(yrnode_reconcile_duration_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The reconcile loop of yrnode on {{ $labels.node }} is slow
          description: >-
            The loop should run every second and take a few milliseconds. While it is slow, failures on {{ $labels.node
            }} are detected late. The host has no free CPU.
          runbook: docs/runbook.md#yrnodeloopslow

      - alert: YrnodeConfigurationDiffers
        expr: yrnode_peer_differences > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.peer }} and {{ $labels.node }} have different versions or models'
          description: >-
            {{ $labels.peer }} differs from {{ $labels.node }} in {{ $value }} of these: installed versions, model
            files, PYTHONHASHSEED. They may be unable to share the cache, or to restart a group. yrnode check shows the
            differences.
          runbook: docs/runbook.md#yrnodeconfigurationdiffers

      - alert: YrnodeRolloutReturned
        expr: max by (target) (yrnode_rollout_returned) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.target }} was rolled back to its last good revision'
          description: >-
            The new revision of {{ $labels.target }} has failed, and is not tried again by itself. yrnode status shows
            the cause. Apply a corrected file, or try again: yrnode rollout {{ $labels.target }}.
          runbook: docs/runbook.md#yrnoderolloutreturned

      - alert: YrnodeRolloutPendingForLong
        expr: max by (target) (yrnode_rollout_pending) unless on (target) (yrnode_rollout_returned == 1)
        for: 24h
        labels: {severity: warning}
        annotations:
          summary: The rollout of {{ $labels.target }} has been pending for a day
          description: >-
            A change was applied, but {{ $labels.target }} does not run it. yrnode status shows the keys. Run yrnode
            rollout {{ $labels.target }}, or apply the previous revision again.
          runbook: docs/runbook.md#yrnoderolloutpendingforlong

      - alert: YrnodeNoSpare
        expr: max(yrnode_spare_available) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: No spare node has been available for an hour
          description: >-
            The next lost node is not replaced. yrnode status gives the reason for each spare. Repair one, or add
            another.
          runbook: docs/runbook.md#yrnodenospare

      - alert: YrnodeNotificationFails
        expr: sum(yrnode_notify_faults) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: yrnode cannot send its notifications
          description: >-
            For 5 minutes a receiver has not accepted a message, or a sender has had a fault. yrnode status shows the
            node and the error. After the correction, run yrnode notify --test there.
          runbook: docs/runbook.md#yrnodenotificationfails

      - alert: YrnodeCertificateExpires
        expr: yrnode_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A certificate of {{ $labels.node }} expires within 30 days
          description: >-
            {{ $labels.file }} on {{ $labels.node }} expires within 30 days, or has expired. Without a valid certificate
            the node cannot reach etcd: running components are not affected, but no group restarts. Renew it with yrnode
            certs.
          runbook: docs/runbook.md#yrnodecertificateexpires

      # It comes last, because it reads the other alerts: a problem is left to its specific alert while that is pending
      # or firing.
      - alert: YrnodeActionNeeded
        expr: >-
          max by (incident, kind, problem_node) (
            yrnode_action_needed
            unless on (specific_alert) label_replace(ALERTS, "specific_alert", "$1", "alertname", "(.+)")
          ) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ if $labels.incident }}Incident {{ $labels.incident }}{{ else }}Problem {{ $labels.kind }}{{ end }} needs
            an operator
          description: >-
            {{ or $labels.incident $labels.kind }} is not expected to end by itself. Run yrnode status on {{ or
            $labels.problem_node "any node" }}: it shows the cause, the obstacle, and what to do.
          runbook: docs/runbook.md#yrnodeactionneeded

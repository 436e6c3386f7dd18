# Rule tests: promtool test rules alerts_test.yaml. Every failure fires only its own alert, and normal operation none.
# `count_over_time` covers the whole time before, so it also finds an alert that fired only for a while.
rule_files:
  - alerts.yaml
evaluation_interval: 1m

tests:
  # ---- normal operation
  - name: a node without failures
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: 1x180}
      - {series: 'yrnode_component_should_run{node="a", component="worker", tier="cache"}', values: 1x180}
      - {series: 'yrnode_component_ready{node="a", component="worker", tier="cache"}', values: 1x180}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="ready"}', values: 1x180}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="failed"}', values: 0x180}
      - {series: 'yrnode_component_cause{node="a", component="worker", tier="cache", reason="ready"}', values: 1x180}
      - {series: 'yrnode_component_restarts_total{node="a", component="worker", tier="cache", reason="hung"}', values: 0x180}
      - {series: 'yrnode_check_status{node="a", component="worker", tier="cache", check="ring"}', values: 1x180}
      - {series: 'yrnode_check_status{node="a", component="worker", tier="cache", check="kv"}', values: '1 -1 1x178'}
      - {series: 'yrnode_node_check_status{node="a", check="state_dir"}', values: 1x180}
      - {series: 'yrnode_etcd_available{node="a"}', values: 1x180}
      - {series: 'yrnode_etcd_rejects_writes{node="a"}', values: 0x180}
      - {series: 'yrnode_group_state{node="a", group="serve", state="failed"}', values: 0x180}
      - {series: 'yrnode_group_waiting_for_peer{node="a", group="serve", peer="b"}', values: 0x180}
      - {series: 'yrnode_peer_differences{node="a", peer="b"}', values: 0x180}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="hits"}', values: 1x180}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="no-hits"}', values: 0x180}
      - {series: 'yrnode_reconcile_duration_seconds_count{node="a"}', values: 0+60x180}
      - {series: 'yrnode_reconcile_duration_seconds_bucket{node="a", le="0.01"}', values: 0+60x180}
      - {series: 'yrnode_reconcile_duration_seconds_bucket{node="a", le="+Inf"}', values: 0+60x180}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 3h, exp_samples: []}

  - name: a rank of a replica is killed, and its group is ready again after 12 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: 1x120}
      - {series: 'yrnode_component_should_run{node="a", component="rank/serve/0", tier="engine"}', values: 1x120}
      - {series: 'yrnode_component_ready{node="a", component="rank/serve/0", tier="engine"}', values: '1x9 0x12 1x90'}
      - {series: 'yrnode_component_cause{node="a", component="rank/serve/0", tier="engine", reason="exited"}', values: '_x9 1x12 _x90'}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/serve/0", tier="engine", reason="exited"}', values: '0x9 1x110'}
      - {series: 'yrnode_group_state{node="a", group="serve", state="failed"}', values: 0x120}
      - {series: 'yrnode_group_waiting_for_peer{node="a", group="serve", peer="b"}', values: '0x9 1x2 0x100'}
      - {series: 'yrnode_check_status{node="a", component="rank/serve/0", tier="engine", check="health"}', values: '1x9 0x12 1x90'}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="starting"}', values: '0x9 1x12 0x90'}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="ready"}', values: '1x9 0x12 1x90'}
    promql_expr_test: &no_alerts
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: []}

  - name: an operator starts a group after an hour, and it loads its weights for 29 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: 1x140}
      - {series: 'yrnode_component_should_run{node="a", component="worker", tier="cache"}', values: 1x140}
      - {series: 'yrnode_component_ready{node="a", component="worker", tier="cache"}', values: 1x140}
      - {series: 'yrnode_component_should_run{node="a", component="rank/serve/0", tier="engine"}', values: '0x59 1x80'}
      - {series: 'yrnode_component_ready{node="a", component="rank/serve/0", tier="engine"}', values: '0x89 1x50'}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="starting"}', values: '0x60 1x28 0x50'}
      # the router waits for the rank
      - {series: 'yrnode_component_should_run{node="a", component="router", tier="router"}', values: '0x59 1x80'}
      - {series: 'yrnode_component_ready{node="a", component="router", tier="router"}', values: '0x90 1x49'}
      - {series: 'yrnode_component_state{node="a", component="router", tier="router", state="starting"}', values: '0x140'}
    promql_expr_test: *no_alerts

  - name: an operator restarts a group three times, and then stops it
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: 1x120}
      - {series: 'yrnode_component_should_run{node="a", component="rank/serve/0", tier="engine"}', values: '1x60 0x60'}
      - {series: 'yrnode_component_ready{node="a", component="rank/serve/0", tier="engine"}', values: '1x9 0x10 1x9 0x10 1x9 0x10 0x60'}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="starting"}', values: '0x9 1x10 0x9 1x10 0x9 1x10 0x60'}
      - {series: 'yrnode_component_cause{node="a", component="rank/serve/0", tier="engine", reason="operator"}', values: 1x120}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/serve/0", tier="engine", reason="operator"}', values: '0x9 1x20 2x20 3x70'}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/serve/1", tier="engine", reason="group"}', values: '0x9 1x20 2x20 3x70'}
      - {series: 'yrnode_group_waiting_for_peer{node="a", group="serve", peer="b"}', values: '0x9 1x2 0x120'}
    promql_expr_test: *no_alerts

  - name: a rank fails once, and restarts with a changed model and after the loss of another node
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: 1x120}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/green/0", tier="engine", reason="killed"}', values: '0x9 1x110'}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/green/0", tier="engine", reason="coupled"}', values: '0x19 1x9 2x9 3x80'}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/green/0", tier="engine", reason="node-lost"}', values: '0x24 1x9 2x85'}
    promql_expr_test: *no_alerts

  - name: short outages of etcd and yrnode, a worker that joins the ring late, and an upgrade of one node after another
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a", instance="a:8470"}', values: '1x9 0 1x100'}
      - {series: 'yrnode_etcd_available{node="a"}', values: '1x29 0 1x90'}
      - {series: 'yrnode_peer_differences{node="a", peer="b"}', values: '0x40 1x15 0x60'}
      - {series: 'yrnode_check_status{node="a", component="worker", tier="cache", check="ring"}', values: '1x29 0x8 1x80'}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="ready"}', values: '1x29 0x9 1x80'}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="worker-not-ready"}', values: '0x29 1x9 0x80'}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="cold"}', values: '0x39 1x80'}
      - {series: 'yrnode_node_check_status{node="a", check="log_dir"}', values: '1x50 0x1 1x60'}
    promql_expr_test: *no_alerts

  # ---- failures
  - name: YrnodeDown
    interval: 1m
    input_series: [{series: 'up{job="yrnode", node="a", instance="a:8470"}', values: '1 0x10'}]
    alert_rule_test:
      - {eval_time: 1m, alertname: YrnodeDown}
      - eval_time: 2m
        alertname: YrnodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: yrnode, node: a, instance: 'a:8470'}
            exp_annotations:
              summary: 'No response from a: its machine or its yrnode is down'
              description: >-
                a:8470 has not responded for a minute. Run yrnode status on another node: it shows whether the machine
                responds, whether requests are served, and what to do.
              runbook: docs/runbook.md#yrnodedown

  - name: YrnodeNotScraped
    interval: 1m
    input_series: [{series: 'up{job="other"}', values: 1x20}]
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="YrnodeNotScraped"}', value: 1}]

  - name: YrnodeNodeNotReady
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_component_should_run{node="a", component="worker", tier="cache"}', values: 1x60}
      - {series: 'yrnode_component_should_run{node="a", component="rank/serve/0", tier="engine"}', values: 1x60}
      - {series: 'yrnode_component_ready{node="a", component="worker", tier="cache"}', values: 1x60}
      - {series: 'yrnode_component_ready{node="a", component="rank/serve/0", tier="engine"}', values: 0x60}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="starting"}', values: 0x60}
      # a start on another node makes no difference
      - {series: 'yrnode_component_state{node="b", component="rank/serve/1", tier="engine", state="starting"}', values: 1x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="YrnodeNodeNotReady", node="a"}', value: 1}]

  - name: YrnodeNodeNotReady, if every start fails
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x90}
      - {series: 'yrnode_component_should_run{node="a", component="rank/serve/0", tier="engine"}', values: 1x90}
      - {series: 'yrnode_component_ready{node="a", component="rank/serve/0", tier="engine"}', values: '1x9 0x80'}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="starting"}', values: '0x10 1x29 0 1x50'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 49m, exp_samples: []}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 52m
        exp_samples: [{labels: '{alertname="YrnodeNodeNotReady", node="a"}', value: 1}]

  - name: YrnodeComponentFailed, with component and reason
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="failed"}', values: '0 0 1x10'}
      - {series: 'yrnode_component_cause{node="a", component="worker", tier="cache", reason="ready"}', values: '1 1 stale'}
      - {series: 'yrnode_component_cause{node="a", component="worker", tier="cache", reason="configuration"}', values: '_ _ 1x10'}
    promql_expr_test: [{expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}]
    alert_rule_test:
      - eval_time: 4m
        alertname: YrnodeComponentFailed
        exp_alerts:
          - exp_labels: {severity: critical, node: a, component: worker, tier: cache, state: failed, reason: configuration}
            exp_annotations:
              summary: worker on a has failed and is not restarted
              description: >-
                worker on a has failed (configuration). yrnode status shows the cause, and the commands to run after you
                have corrected it.
              runbook: docs/runbook.md#yrnodecomponentfailed

  - name: YrnodeComponentHeld
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="cleaning"}', values: 1x30}
      - {series: 'yrnode_component_cause{node="a", component="worker", tier="cache", reason="leftovers"}', values: 1x30}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="cleaning"}', values: 1x30}
      - {series: 'yrnode_component_cause{node="a", component="rank/serve/0", tier="engine", reason="port-in-use"}', values: 1x30}
      - {series: 'yrnode_component_state{node="a", component="router", tier="router", state="cleaning"}', values: 1x30}
      - {series: 'yrnode_component_cause{node="a", component="router", tier="router", reason="start"}', values: 1x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: 'count by (alertname, node, component, reason) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="YrnodeComponentHeld", node="a", component="worker", reason="leftovers"}', value: 1}
          - {labels: '{alertname="YrnodeComponentHeld", node="a", component="rank/serve/0", reason="port-in-use"}', value: 1}

  - name: YrnodeNotServing, once for all nodes, and not for a short interruption
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x90'}
      - {series: 'yrnode_service_state{node="a", state="not-serving"}', values: '1 0x8 1x50'}
      - {series: 'yrnode_service_state{node="b", state="not-serving"}', values: '1 0x8 1x50'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 10m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="YrnodeNotServing"}', value: 1}]

  - name: YrnodeReduced, once for all nodes, and not while a few groups restart in turn
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x130'}
      - {series: 'yrnode_service_state{node="a", state="reduced"}', values: '1x130'}
      - {series: 'yrnode_service_state{node="b", state="reduced"}', values: '1x130'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 119m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 121m
        exp_samples: [{labels: '{alertname="YrnodeReduced"}', value: 1}]

  - name: YrnodeActionNeeded, once for all nodes, and only while the incident does not end by itself
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x90'}
      - {series: 'yrnode_action_needed{node="a", incident="serve/5"}', values: '0x19 1x10'}
      - {series: 'yrnode_action_needed{node="b", incident="serve/5"}', values: '0x19 1x10'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 20m, exp_samples: []}
      - expr: 'count by (alertname, incident) (ALERTS{alertstate="firing"})'
        eval_time: 23m
        exp_samples: [{labels: '{alertname="YrnodeActionNeeded", incident="serve/5"}', value: 1}]

  - name: YrnodeActionNeeded for a problem, unless its specific alert is pending or firing
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x30'}
      - {series: 'yrnode_problems{node="a", kind="paused"}', values: '1x30'}
      - {series: 'yrnode_action_needed{node="a", kind="paused", specific_alert="YrnodePausedForLong"}', values: '1x30'}
      - {series: 'yrnode_action_needed{node="a", kind="host-changed", problem_node="b"}', values: '_x10 1x20'}
      - {series: 'yrnode_action_needed{node="b", kind="host-changed", problem_node="b"}', values: '_x10 1x20'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 10m, exp_samples: []}
    alert_rule_test:
      - eval_time: 12m
        alertname: YrnodeActionNeeded
        exp_alerts:
          - exp_labels: {severity: critical, kind: host-changed, problem_node: b}
            exp_annotations:
              summary: Problem host-changed needs an operator
              description: >-
                host-changed is not expected to end by itself. Run yrnode status on b: it shows the cause, the obstacle,
                and what to do.
              runbook: docs/runbook.md#yrnodeactionneeded

  - name: YrnodeDeployUnfinished, but not while the deployment runs
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x30'}
      - {series: 'yrnode_problems{node="a", kind="deploying"}', values: '1x10'}
      - {series: 'yrnode_problems{node="a", kind="wrong-image"}', values: '_x10 1x20'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 9m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="YrnodeDeployUnfinished"}', value: 1}]

  - name: YrnodeWrongAnswers, also without an incident or a failed check
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x30'}
      - {series: 'yrnode_problems{node="a", kind="no-breaker"}', values: '1x30'}
      - {series: 'yrnode_problems{node="a", kind="wrong-answers"}', values: '_x10 1x20'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 9m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="YrnodeWrongAnswers"}', value: 1}]

  - name: YrnodeWrongAnswers, for a group that a restart has not cured
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x30'}
      - {series: 'yrnode_problems{node="a", kind="model-collapsed"}', values: '_x10 1x20'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="YrnodeWrongAnswers"}', value: 1}]

  - name: YrnodePausedForLong, but not for a stop
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: '1x90'}
      - {series: 'yrnode_problems{node="a", kind="operator"}', values: '1x90'}
      - {series: 'yrnode_problems{node="a", kind="paused"}', values: '_x10 1x60'}
      - {series: 'yrnode_problems{node="b", kind="paused"}', values: '_x10 1x60'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 39m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 41m
        exp_samples: [{labels: '{alertname="YrnodePausedForLong"}', value: 1}]

  - name: YrnodeGroupFailed, once for all nodes that report it
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_group_state{node="a", group="serve", state="failed"}', values: 1x30}
      - {series: 'yrnode_group_state{node="b", group="serve", state="failed"}', values: 1x30}
    promql_expr_test:
      - expr: 'count by (alertname, group) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{alertname="YrnodeGroupFailed", group="serve"}', value: 1}]

  - name: YrnodeGroupWaitsForNode
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_group_waiting_for_peer{node="a", group="serve", peer="a"}', values: '1x2 0x30'}
      - {series: 'yrnode_group_waiting_for_peer{node="a", group="serve", peer="b"}', values: 1x30}
      - {series: 'yrnode_group_waiting_for_peer{node="c", group="serve", peer="b"}', values: 1x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: 'count by (alertname, group, peer) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="YrnodeGroupWaitsForNode", group="serve", peer="b"}', value: 1}]

  - name: YrnodeRecoversOften, from the third within an hour, also across a restart, and once for all nodes
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x100}
      - {series: 'yrnode_engine_recoveries_total{node="a", group="serve"}', values: '0x10 1x10 2x10 0x10 1x30'}
      - {series: 'yrnode_engine_recoveries_total{node="b", group="serve"}', values: '0x10 1x10 2x10 0x10 1x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m, exp_samples: []}
      - expr: 'count by (alertname, group) (ALERTS{alertstate="firing"})'
        eval_time: 46m
        exp_samples: [{labels: '{alertname="YrnodeRecoversOften", group="serve"}', value: 1}]

  - name: YrnodeRestartsOften, from the third within an hour
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x100}
      - {series: 'yrnode_component_restarts_total{node="a", component="router", tier="router", reason="exited"}', values: '0x10 1x10 2x60'}
      - {series: 'yrnode_component_restarts_total{node="a", component="router", tier="router", reason="check-failed"}', values: '0x40 1x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m, exp_samples: []}
      - expr: 'count by (alertname, node, component) (ALERTS{alertstate="firing"})'
        eval_time: 45m
        exp_samples: [{labels: '{alertname="YrnodeRestartsOften", node="a", component="router"}', value: 1}]

  - name: YrnodeRankHung, as soon as the hang is detected
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x100}
      - {series: 'yrnode_component_cause{node="a", component="rank/serve/0", tier="engine", reason="ready"}', values: '1x9 stale'}
      - {series: 'yrnode_component_cause{node="a", component="rank/serve/0", tier="engine", reason="hung"}', values: '_x10 1x1 stale'}
      - {series: 'yrnode_component_restarts_total{node="a", component="rank/serve/0", tier="engine", reason="hung"}', values: '0x11 1x80'}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 9m, exp_samples: []}
      - expr: 'count by (alertname, node, component) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: &hung [{labels: '{alertname="YrnodeRankHung", node="a", component="rank/serve/0"}', value: 1}]
      - {expr: 'count by (alertname, node, component) (ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: *hung}
      - {expr: 'ALERTS', eval_time: 50m, exp_samples: []}

  - name: YrnodeEtcdUnavailable
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_etcd_available{node="a"}', values: '1 0x10'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{labels: '{alertname="YrnodeEtcdUnavailable", node="a"}', value: 1}]

  - name: YrnodeEtcdNearlyFull, then YrnodeEtcdRejectsWrites
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_check_status{node="a", component="etcd", tier="etcd", check="alarms"}', values: '1 0x50'}
      - {series: 'yrnode_component_state{node="a", component="etcd", tier="etcd", state="ready"}', values: 1x60}
      - {series: 'yrnode_etcd_rejects_writes{node="a"}', values: '0x20 1x30'}
    promql_expr_test:
      - expr: 'count by (alertname, node, component) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="YrnodeEtcdNearlyFull", node="a", component="etcd"}', value: 1}]
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 22m
        exp_samples: [{labels: '{alertname="YrnodeEtcdRejectsWrites", node="a"}', value: 1}]

  - name: YrnodeWorkerOutOfRing
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_check_status{node="a", component="worker", tier="cache", check="ring"}', values: 0x60}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="ready"}', values: '0x10 1x40'}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="starting"}', values: '1x10 0x40'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - expr: 'count by (alertname, node, check) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="YrnodeWorkerOutOfRing", node="a", check="ring"}', value: 1}]

  - name: YrnodeWorkerOutOfRing for a lost registration
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_check_status{node="a", component="worker", tier="cache", check="registration"}', values: 0x60}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="ready"}', values: '0x10 1x40'}
      - {series: 'yrnode_component_state{node="a", component="worker", tier="cache", state="starting"}', values: '1x10 0x40'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - expr: 'count by (alertname, node, check) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="YrnodeWorkerOutOfRing", node="a", check="registration"}', value: 1}]

  - name: YrnodeCacheOff
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="connector-inactive"}', values: 1x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: 'count by (alertname, component, use) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{labels: '{alertname="YrnodeCacheOff", component="rank/serve/0", use="connector-inactive"}', value: 1}]

  - name: YrnodeCacheCold
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x100}
      - {series: 'yrnode_cache_use{node="a", component="rank/serve/0", tier="engine", use="no-hits"}', values: 1x100}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 59m, exp_samples: []}
      - expr: 'count by (alertname, component) (ALERTS{alertstate="firing"})'
        eval_time: 61m
        exp_samples: [{labels: '{alertname="YrnodeCacheCold", component="rank/serve/0"}', value: 1}]

  - name: YrnodeCheckFails, but not for a component that is restarting
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_check_status{node="a", component="router", tier="router", check="completion"}', values: 0x60}
      - {series: 'yrnode_component_state{node="a", component="router", tier="router", state="ready"}', values: 1x60}
      - {series: 'yrnode_check_status{node="a", component="rank/serve/0", tier="engine", check="health"}', values: 0x60}
      - {series: 'yrnode_component_state{node="a", component="rank/serve/0", tier="engine", state="ready"}', values: 0x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: 'count by (alertname, component, check) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="YrnodeCheckFails", component="router", check="completion"}', value: 1}]

  - name: YrnodeDiskTrouble
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_node_check_status{node="a", check="log_dir"}', values: 0x60}
    promql_expr_test:
      - expr: 'count by (alertname, node, check) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="YrnodeDiskTrouble", node="a", check="log_dir"}', value: 1}]

  - name: YrnodeVirtualIP, once for all nodes that report it
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_problems{node="a", kind="virtual-ip"}', values: 0 1 1 1 0 0}
      - {series: 'yrnode_problems{node="b", kind="virtual-ip"}', values: 0 1 1 1 0 0}
    promql_expr_test:
      - expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="YrnodeVirtualIP", severity="critical"}', value: 1}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}

  - name: YrnodeNodeConflict
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_node_check_status{node="a", check="address"}', values: 0x60}
    promql_expr_test:
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="YrnodeNodeConflict", node="a"}', value: 1}]

  - name: YrnodeLoopSlow, for too few reconciles or slow ones
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_reconcile_duration_seconds_count{node="a"}', values: 0+6x60}
      - {series: 'yrnode_reconcile_duration_seconds_count{node="b"}', values: 0+60x60}
      - {series: 'yrnode_reconcile_duration_seconds_bucket{node="b", le="0.5"}', values: 0+50x60}
      - {series: 'yrnode_reconcile_duration_seconds_bucket{node="b", le="1.0"}', values: 0+60x60}
      - {series: 'yrnode_reconcile_duration_seconds_bucket{node="b", le="+Inf"}', values: 0+60x60}
    promql_expr_test:
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="YrnodeLoopSlow", node="a"}', value: 1}
          - {labels: '{alertname="YrnodeLoopSlow", node="b"}', value: 1}

  - name: YrnodeConfigurationDiffers
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x60}
      - {series: 'yrnode_peer_differences{node="a", peer="b"}', values: 2x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}
      - expr: 'count by (alertname, node, peer) (ALERTS{alertstate="firing"})'
        eval_time: 31m
        exp_samples: [{labels: '{alertname="YrnodeConfigurationDiffers", node="a", peer="b"}', value: 1}]

  - name: YrnodeRolloutReturned at once, YrnodeRolloutPendingForLong after a day and not for the same target
    interval: 5m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x300}
      - {series: 'yrnode_rollout_pending{node="a", target="blue", key="env.A"}', values: 1x300}
      - {series: 'yrnode_rollout_pending{node="a", target="green", key="env.A"}', values: 1x300}
      - {series: 'yrnode_rollout_pending{node="a", target="green", key="env.B"}', values: 1x300}
      - {series: 'yrnode_rollout_returned{node="a", target="blue"}', values: 1x300}
      - {series: 'yrnode_rollout_returned{node="a", target="green"}', values: 0x300}
    promql_expr_test:
      - expr: 'count by (alertname, target) (ALERTS{alertstate="firing"})'
        eval_time: 23h
        exp_samples: [{labels: '{alertname="YrnodeRolloutReturned", target="blue"}', value: 1}]
      - expr: 'count by (alertname, target) (ALERTS{alertstate="firing"})'
        eval_time: 24h5m
        exp_samples:
          - {labels: '{alertname="YrnodeRolloutReturned", target="blue"}', value: 1}
          - {labels: '{alertname="YrnodeRolloutPendingForLong", target="green"}', value: 1}

  - name: YrnodeNoSpare, an hour after the last spare has become unavailable
    interval: 5m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x40}
      - {series: 'yrnode_spare_available{node="a", spare="d"}', values: 0x40}
      - {series: 'yrnode_spare_available{node="a", spare="e"}', values: '1x19 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 150m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 170m
        exp_samples: [{labels: '{alertname="YrnodeNoSpare"}', value: 1}]

  - name: YrnodeResourceLow, only for the resource that stays nearly used up
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x20}
      - {series: 'yrnode_resource_low{node="a", component="worker", resource="open-files"}', values: '0x9 1x10'}
      - {series: 'yrnode_resource_low{node="a", resource="host-memory"}', values: '0x4 1 0x15'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[10m])', eval_time: 10m, exp_samples: []}
      - expr: 'count by (alertname, component, resource) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="YrnodeResourceLow", component="worker", resource="open-files"}', value: 1}]

  - name: YrnodeRequestsLost, but not for a single request, a restart of the relay, or refusals
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x50}
      - {series: 'yrnode_relay_requests_total{node="a", outcome="lost"}', values: '40x4 41x9 0x14 3x20'}
      - {series: 'yrnode_relay_requests_total{node="a", outcome="refused"}', values: 0+100x50}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[29m])', eval_time: 29m, exp_samples: []}
      - expr: 'count by (alertname, node) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="YrnodeRequestsLost", node="a"}', value: 1}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 41m, exp_samples: []}

  - name: YrnodeHighLatency, but not for a few long prompts, a rare request, or a short burst
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="slow", le="20.0"}', values: 0+50x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="slow", le="40.0"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="slow", le="+Inf"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_count{node="a", api="/v1/completions", model="slow"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="few", le="20.0"}', values: 0+95x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="few", le="40.0"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="few", le="+Inf"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_count{node="a", api="/v1/completions", model="few"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="rare", le="20.0"}', values: 0x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="rare", le="40.0"}', values: '0x2 1x2 2x2 3x2 4x2 5x2 6x2 7x2 8x2 9x3'}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="rare", le="+Inf"}', values: '0x2 1x2 2x2 3x2 4x2 5x2 6x2 7x2 8x2 9x3'}
      - {series: 'yrnode_relay_ttft_seconds_count{node="a", api="/v1/completions", model="rare"}', values: '0x2 1x2 2x2 3x2 4x2 5x2 6x2 7x2 8x2 9x3'}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="burst", le="20.0"}', values: '0x3 100+100x26'}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="burst", le="40.0"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_bucket{node="a", api="/v1/completions", model="burst", le="+Inf"}', values: 0+100x30}
      - {series: 'yrnode_relay_ttft_seconds_count{node="a", api="/v1/completions", model="burst"}', values: 0+100x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: 'count by (alertname, model) (count_over_time(ALERTS{alertstate="firing"}[30m]))'
        eval_time: 30m
        exp_samples: [{labels: '{alertname="YrnodeHighLatency", model="slow"}', value: 1}]

  - name: YrnodeNotificationFails, also while the senders try in turn
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x20}
      - {series: 'yrnode_notify_faults{node="a"}', values: '0 1 1 0 0 1 1 0'}
      - {series: 'yrnode_notify_faults{node="b"}', values: '0 0 0 1 1 0 0 1'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="YrnodeNotificationFails"}', value: 1}]

  - name: YrnodeCertificateExpires, 30 days before and not earlier
    interval: 1m
    input_series:
      - {series: 'up{job="yrnode", node="a"}', values: 1x100}
      # the clock of the test starts at 0, so this certificate has 30 days left after 10 minutes
      - {series: 'yrnode_certificate_expiry_timestamp_seconds{node="a", file="/c/node.crt"}', values: 2592600x100}
      - {series: 'yrnode_certificate_expiry_timestamp_seconds{node="a", file="/c/ca.crt"}', values: 315360000x100}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 70m, exp_samples: []}
      - expr: 'count by (alertname, file) (ALERTS{alertstate="firing"})'
        eval_time: 72m
        exp_samples: [{labels: '{alertname="YrnodeCertificateExpires", file="/c/node.crt"}', value: 1}]

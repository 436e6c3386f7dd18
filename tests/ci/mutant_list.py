"""Small faults of the source that the tests must find. `mutants.py` applies them, one at a time."""

from typing import NamedTuple

SUPERVISION = "supervision"
PROGRAMS = "programs"
REPORTS = "reports and commands"
FEATURES = "features"
REQUESTS = "path of a request"
TOOLS = "tools"


class Mutant(NamedTuple):
    """`old` occurs once in `file`, which is below `yrnode/`. `tests` should find it, and begin with the cheapest."""

    name: str
    part: str
    file: str
    old: str
    new: str
    tests: list[str]


DECISIONS = [
    Mutant(
        "a component gives up one failure before its restart limit",
        SUPERVISION,
        "policy/components/restart.py",
        "limit is not None and count > limit",
        "limit is not None and count >= limit",
        ["tests/policy/test_policy_restart.py::test_what_follows_a_failure"],
    ),
    Mutant(
        "a rank times out while another node still loads",
        SUPERVISION,
        "policy/components/start_limit.py",
        "return max(group.progress_until, get_local_progress_end(group, facts))",
        "return get_local_progress_end(group, facts)",
        ["tests/policy/test_policy_start_limit.py::test_a_rank_waits_for_the_load_on_another_node"],
    ),
    Mutant(
        "a spare replaces the only member of etcd",
        SUPERVISION,
        "policy/spares/conditions.py",
        "if members == (old,):",
        "if members == [old]:",
        ["tests/policy/test_policy_spares.py::test_settings_of_the_file"],
    ),
    Mutant(
        "root runs a script that every user can write",
        PROGRAMS,
        "config/file_permissions.py",
        "bool(mode & stat.S_IWOTH) and not",
        "bool(mode & stat.S_IXOTH) and not",
        ["tests/config/test_config_file_permissions.py::test_a_file_that_every_user_can_write_is_not_executed"],
    ),
    Mutant(
        "ranks reach the other nodes through the proxy",
        PROGRAMS,
        "programs/base/spec/proxy_variables.py",
        '"::1", *nodes]',
        '"::1"]',
        [
            "tests/programs/test_components_proxy_variables.py"
            "::test_proxies_of_the_user_are_kept_and_bypassed_for_the_cluster"
        ],
    ),
    Mutant(
        "a key that needs a stop changes in a running cluster",
        PROGRAMS,
        "config/fixed_keys.py",
        "Effect.CLUSTER_STOP, Effect.NEVER)",
        "Effect.NEVER)",
        ["tests/node/revisions/test_revision_tables.py::test_fixed_keys_always_come_from_the_current_revision"],
    ),
    Mutant(
        "a single etcd without data follows the leader of its former cluster",
        PROGRAMS,
        "programs/etcd/membership.py",
        'f"{token}-{secrets.token_hex(8)}"',
        "token",
        ["tests/node/test_etcd_membership.py::test_a_single_member_gets_a_new_token_unless_it_has_data"],
    ),
    Mutant(
        "the status port rejects the names of the nodes",
        REPORTS,
        "api/hostnames.py",
        '("localhost", *nodes, name,',
        '("localhost", name,',
        ["tests/api/test_api_http.py::test_the_names_of_the_cluster_files_nodes_are_accepted"],
    ),
    Mutant(
        "systemd never restarts a daemon that hangs",
        REPORTS,
        "telemetry/systemd_notify.py",
        "reconcile_count > self._reconcile_count",
        "reconcile_count > 0",
        ["tests/telemetry/test_telemetry_systemd_notify.py::test_the_watchdog_is_reset_only_after_a_reconcile"],
    ),
    Mutant(
        "a client that does not read keeps its connection to the API",
        REPORTS,
        "api/request_limits.py",
        "call_later(SEND_S, request.transport.abort)",
        "call_later(SEND_S, request.transport.close)",
        ["tests/api/test_api_request_limits.py::test_a_client_that_does_not_read_its_response_is_disconnected"],
    ),
    Mutant(
        "no notification is sent once half of the senders are dead",
        FEATURES,
        "features/notifications/decisions.py",
        "set(reached)) >= len(electors)",
        "set(reached)) > len(electors)",
        ["tests/policy/test_policy_notifications.py::test_the_last_of_five_senders_that_die_one_after_another_sends"],
    ),
    Mutant(
        "a reboot after a planned stop counts as an unplanned outage",
        FEATURES,
        "features/availability/downtimes.py",
        "if has_lost_power and reason not in _PLANNED:",
        "if has_lost_power:",
        ["tests/explain/test_explain_downtimes.py::test_what_a_new_daemon_concludes"],
    ),
    Mutant(
        "a backup is restored into the disk of another cluster",
        FEATURES,
        "features/backup/destination.py",
        "    reject_other_cluster(backup, stopped_node.read_cluster_name(state), str(location.state_dir))\n",
        "",
        ["tests/cli/test_cli_backup.py::test_the_backup_of_another_cluster_is_refused_by_the_file_and_by_the_disk"],
    ),
    Mutant(
        "a late update brings a revoked key back",
        REQUESTS,
        "relay/named_keys.py",
        '            self._sent_at = update["sent_at"]\n',
        "",
        ["tests/relay/test_named_key_access.py::test_an_overtaken_update_brings_back_no_key"],
    ),
    Mutant(
        "a client selects the prefix cache of another key",
        REQUESTS,
        "relay/cache_salt.py",
        "if not (cache_id or cache_salts.is_derived(own)):",
        "if not cache_id:",
        ["tests/relay/test_cache_salt.py::test_no_client_selects_the_cache_of_another_key"],
    ),
    Mutant(
        "the held requests of one model leave no room for another",
        REQUESTS,
        "relay/body_budget.py",
        "own + size > MODEL_SHARE * room",
        "own + size > room",
        ["tests/relay/test_two_models.py::test_the_held_requests_of_one_model_leave_room_for_the_other"],
    ),
    Mutant(
        "the fault of one model delays the errors of another",
        REQUESTS,
        "relay/state_updates.py",
        'own and own.isdisjoint(state["faulty_groups"])',
        'own and not state["faulty_groups"]',
        ["tests/relay/test_two_models.py::test_the_fault_of_another_model_explains_no_error"],
    ),
    Mutant(
        "every user can read the support archive",
        TOOLS,
        "collect/archive.py",
        "os.O_EXCL, 0o600)",
        "os.O_EXCL, 0o644)",
        ["tests/collect/test_collect_archive.py::test_it_has_its_name_only_when_it_is_complete"],
    ),
    Mutant(
        "git takes the API key that init has written",
        TOOLS,
        "deploy/init/key_script.py",
        ', f"*{KEY_SCRIPT_SUFFIX}"]',
        "]",
        ["tests/deploy/init/test_key_script.py::test_git_takes_neither_the_key_nor_the_ca"],
    ),
    Mutant(
        "init gives prefill and decode different API keys",
        TOOLS,
        "deploy/init/key_script.py",
        'next((keys[0] for keys in pasted if keys), f"sk-{secrets.token_hex(24)}")',
        'f"sk-{secrets.token_hex(24)}"',
        ["tests/deploy/init/test_key_script.py::test_a_role_without_a_key_gets_that_of_the_other"],
    ),
]
"""Fast tests should find these."""

EFFECTS = [
    Mutant(
        "the inner ports stay open after a reload of the firewall",
        SUPERVISION,
        "node/runner/port_filter.py",
        "if not is_present or rules != self._installed:",
        "if rules != self._installed:",
        ["tests/scenarios/operating/test_keeping_strangers_out.py::test_only_the_cluster_reaches_the_inner_ports"],
    ),
    Mutant(
        "a changed timeout of a check never takes effect",
        SUPERVISION,
        "node/runner/runner_set.py",
        "            self[name].update_checks()\n",
        "",
        [
            "tests/node/revisions/test_changed_checks.py"
            "::test_a_wrong_timeout_causes_no_restart_hides_no_hang_and_blocks_no_start"
        ],
    ),
    Mutant(
        "a new daemon repeats the remedies that have just been tried",
        SUPERVISION,
        "node/daemon/restore.py",
        "    node_state.escalation = persisted_state.load_escalation()\n",
        "",
        [
            "tests/scenarios/ranks/test_prefill_or_decode_fails.py"
            "::test_a_router_that_passes_nothing_on_is_the_only_one_to_restart"
        ],
    ),
    Mutant(
        "a replica that generates nonsense keeps its clients",
        SUPERVISION,
        "node/daemon/supervisor.py",
        "self.node_state.collapses = update_collapses(snapshot)",
        "update_collapses(snapshot)",
        [
            "tests/scenarios/ranks/test_a_replica_gives_wrong_answers.py"
            "::test_a_collapsed_replica_restarts_once_and_then_stays_out"
        ],
    ),
    Mutant(
        "a drain cuts off the requests of a rank",
        SUPERVISION,
        "node/routing/draining.py",
        "return _sum_counts([awaited, await count_unfinished_requests(http, rank.url, REQUEST_TIMEOUT_S)])",
        "return _sum_counts([awaited])",
        ["tests/scenarios/clients/test_drained_node.py::test_pending_requests_are_finished_before_the_node_stops"],
    ),
    Mutant(
        "etcd never gets back the named keys that it has lost",
        SUPERVISION,
        "node/key_sync.py",
        "if unwritten and state.cluster_synced:",
        "if unwritten and not state.cluster_synced:",
        ["tests/scenarios/clients/test_named_keys.py::test_a_revoked_key_among_a_thousand_stays_revoked"],
    ),
    Mutant(
        "a standby is never used, so each restart is slow",
        SUPERVISION,
        "node/daemon/composition.py",
        "prepare_hand_over=standbys.prepare_hand_over,",
        "prepare_hand_over=lambda spec: None,",
        ["tests/node/test_standby.py::test_standbys_from_start_to_shutdown"],
    ),
    Mutant(
        "a replaced relay keeps accepting connections",
        SUPERVISION,
        "node/runner/component_runner.py",
        "        await _dismiss(earlier)\n",
        "",
        [
            "tests/scenarios/clients/test_relay_restarts.py"
            "::test_a_rollout_keeps_the_streams_and_a_failed_successor_changes_nothing"
        ],
    ),
    Mutant(
        "the address stays on a node that cannot serve",
        SUPERVISION,
        "node/routing/shared_address.py",
        "directory / WITHDRAWN_FILE, not may_hold)",
        "directory / WITHDRAWN_FILE, False)",
        [
            "tests/scenarios/clients/test_routers_with_one_address.py"
            "::test_a_planned_reboot_of_the_holder_costs_no_request",
            "tests/scenarios/clients/test_routers_with_one_address.py"
            "::test_the_kept_port_of_a_relay_that_does_not_return_does_not_keep_the_address",
            "tests/incidents/test_router_rows.py::test_another_node_takes_the_address",
        ],
    ),
    Mutant(
        "a reinstalled node cannot join etcd",
        PROGRAMS,
        "programs/etcd/membership.py",
        '                "--initial-cluster-state=new": JOIN_FLAG,\n',
        "",
        [
            "tests/scenarios/cluster/test_members_of_etcd_are_lost.py"
            "::test_a_reinstalled_node_creates_no_second_cluster_while_the_others_are_off",
            "tests/scenarios/cluster/test_etcd_and_the_cache_are_reconfigured.py::test_three_members_of_etcd_change",
        ],
    ),
    Mutant(
        "a worker starts without its coordinator and fails again and again",
        PROGRAMS,
        "programs/datasystem/hooks.py",
        "own = (self._find_memory_shortage, self._find_missing_coordinators)",
        "own = (self._find_memory_shortage,)",
        ["tests/incidents/test_coordinator_rows.py::test_a_worker_waits_for_a_stopped_coordinator_and_names_it"],
    ),
    Mutant(
        "any program can use the cache without its keys",
        PROGRAMS,
        "programs/datasystem/hooks.py",
        "return spec if find_cache_keys(spec.env) is None else add_hook(spec, spec.working_dir / _HOOK_DIRECTORY)",
        "return spec",
        [
            "tests/scenarios/cluster/test_programs_use_the_cache.py"
            "::test_only_the_cluster_and_a_program_with_its_file_use_the_workers"
        ],
    ),
    Mutant(
        "damaged compiled files fail every start",
        PROGRAMS,
        "programs/vllm/lifecycle/hooks.py",
        "group is not None and must_recompile(group.record))",
        "False)",
        [
            "tests/scenarios/ranks/test_a_start_is_interrupted_or_fails.py"
            "::test_damaged_compiled_files_are_avoided_and_a_changed_host_is_named"
        ],
    ),
    Mutant(
        "a single node does not replace its damaged certificate",
        REPORTS,
        "cli/daemon.py",
        "(cluster.has_one_node or lacks_default_certificates(cluster))",
        "lacks_default_certificates(cluster)",
        [
            "tests/scenarios/cluster/test_a_new_etcd_has_certificates.py"
            "::test_a_single_node_creates_its_own_and_keeps_them_through_a_rollback"
        ],
    ),
    Mutant(
        "systemctl restart stops all components",
        REPORTS,
        "cli/daemon.py",
        "        if job == STOP_JOB:\n",
        "        if job:\n",
        ["tests/systemd/test_service.py::test_the_daemon_restarts_alone"],
    ),
    Mutant(
        "a leak of descriptors is not reported",
        REPORTS,
        "node/reporting/resource_monitor.py",
        "        record_uses(state, uses)\n",
        "",
        [
            "tests/scenarios/ranks/test_a_rank_crashes.py"
            "::test_a_rank_that_leaks_descriptors_is_named_while_it_still_works"
        ],
    ),
    Mutant(
        "the usage of a wiped node is lost",
        FEATURES,
        "features/requests/feature.py",
        '            background.start_task("usage copies", self._copy_entries),\n',
        "",
        ["tests/scenarios/operating/test_keeping_records.py::test_a_wiped_node_gets_its_usage_back"],
    ),
    Mutant(
        "a crashed process of the relay is not replaced",
        REQUESTS,
        "relay/__main__.py",
        "        self._shared.replacements[number] += 1\n        self._fork(number)\n",
        "        self._shared.replacements[number] += 1\n",
        [
            "tests/scenarios/clients/test_crashing_relay.py"
            "::test_a_crashed_process_is_replaced_alone_even_without_the_daemon"
        ],
    ),
    Mutant(
        "a removal leaves the nftables tables on the hosts",
        TOOLS,
        "deploy/removal/host_removal.py",
        "        for table in self._list_tables():\n            self._call(undo.delete_table, *table)\n",
        "",
        ["tests/deploy/test_removal.py::test_the_hosts_are_as_before"],
    ),
    Mutant(
        "a container does not start after a reboot",
        TOOLS,
        "deploy/containers/container_unit.py",
        '"systemctl", "reenable", UNIT)',
        '"systemctl", "daemon-reload")',
        ["tests/deploy/test_container_reboot.py::TestLifeOfAContainer::test_a_reboot_with_a_late_npu"],
    ),
]
"""Only tests with real processes reach these."""

BESIDE_EXEMPTIONS = [
    Mutant(
        "a group begins anew although a node has kept its record",
        SUPERVISION,
        "policy/group/decision.py",
        "if stored is None and group.record == create_first_record():",
        "if stored is None:",
        [
            "tests/simulation/spares/test_spares.py"
            "::test_a_group_begins_anew_if_etcd_is_emptied_before_its_spare_has_the_record",
            "tests/simulation/spares/test_spares.py::test_every_kind_of_loss",
            "tests/simulation/revisions/test_changes.py::test_faults_in_every_step",
        ],
    ),
    Mutant(
        "a group does not roll back to the devices of one from the same rollout",
        SUPERVISION,
        "policy/revisions/group_revision.py",
        "is_undone = state.revision == failed.revision or",
        "is_undone = name == group or",
        [
            "tests/simulation/revisions/test_changes.py::test_rare_sequences",
            "tests/simulation/revisions/test_changes.py::test_faults_in_every_step",
            "tests/simulation/revisions/test_changes.py::test_every_fault_in_every_step",
        ],
    ),
]
"""Each lies just beside something that `tests/simulation/revisions/invariants.py` allows."""

MUTANTS = [*DECISIONS, *EFFECTS, *BESIDE_EXEMPTIONS]

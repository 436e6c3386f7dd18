"""The scenarios with real processes that CI runs for every change: by page of the manual, or by subject.

Paths begin in tests/. Choose quick scenarios, because all of CI should take at most 25 minutes on two cores.
"""

from tests.support.ascend_releases import NEWEST

REAL_PREFILL_AND_DECODE = (
    f"ascend/test_served_example.py::test_it_serves_passes_verify_and_heals_without_a_prompt_on_decode[{NEWEST}]"
)
SCENARIOS = {
    "guides/cache.md": (
        f"ascend/test_failed_loads.py::test_requests_with_one_prefix_are_right_after_its_load_has_failed[{NEWEST}]",
        f"ascend/test_failed_loads.py::test_the_relay_hides_loads_that_keep_failing[{NEWEST}]",
    ),
    "guides/backup.md": ("deploy/test_removal.py::test_the_hosts_are_as_before",),
    "guides/certificates.md": (
        "scenarios/cluster/test_an_operator_secures_etcd.py::test_only_clients_with_a_certificate_can_write",
        "scenarios/cluster/test_an_operator_secures_etcd.py"
        "::test_replaced_certificates_are_used_without_a_new_daemon",
    ),
    "guides/changing.md": (
        "scenarios/clients/test_changed_flags.py::test_only_a_rollout_changes_the_revision_and_a_wrong_flag_returns",
        "scenarios/clients/test_rollouts_under_traffic.py"
        "::test_dropped_tool_flags_are_rolled_back_unless_that_is_intended",
        "deploy/test_image.py::test_one_host_returns_from_a_broken_image_and_takes_a_good_one",
        "scenarios/clients/test_changed_layout.py::test_nodes_are_added_and_removed",
        "scenarios/clients/test_replicas_behind_vllm_router.py"
        "::test_no_request_is_lost_while_the_groups_restart_in_turn",
    ),
    "guides/clients.md": (
        "scenarios/clients/test_router_behind_the_relay.py"
        "::test_a_stream_survives_its_rank_its_router_and_the_daemon",
        "scenarios/clients/test_replicas_behind_vllm_router.py"
        "::test_bad_requests_get_their_errors_and_restart_nothing",
        "scenarios/clients/test_relay_restarts.py::test_the_packages_lose_no_stream_when_both_replicas_are_killed",
        "scenarios/clients/test_named_keys.py::test_the_first_key_closes_the_cluster_and_nothing_opens_it_again",
    ),
    "guides/deploy.md": ("deploy/test_first_day.py::test_two_commands",),
    "guides/etcd.md": (
        "scenarios/cluster/test_a_site_has_its_own_etcd.py::test_three_members_run_the_etcd_of_the_site",
        "scenarios/cluster/test_the_members_of_etcd_change.py"
        "::test_a_recovery_on_the_first_member_has_another_identity_and_keeps_it",
        "incidents/test_etcd_rows.py::test_an_older_backup[short]",
    ),
    "guides/install.md": (
        "systemd/test_systemd_python.py",
        "scenarios/operating/test_running_in_a_container.py::test_a_killed_daemon_restarts_alone",
    ),
    "guides/migrating.md": (
        "scenarios/ranks/test_imported_servers_are_supervised.py"
        "::test_the_master_starts_before_its_rank_and_again_after_an_exit",
    ),
    "guides/nodes.md": (
        "scenarios/clients/test_drained_node.py::test_pending_requests_are_finished_before_the_node_stops",
        "scenarios/clients/test_replaced_nodes.py::test_a_spare_replaces_lost_and_running_nodes",
    ),
    "guides/notifications.md": (
        "scenarios/operating/test_getting_notified.py::test_one_node_follows_apply_shows_failures_and_hides_secrets",
    ),
    "guides/prefill-decode.md": (REAL_PREFILL_AND_DECODE, "scenarios/clients/test_stage_faults.py"),
    "guides/routers.md": (
        "incidents/test_router_rows.py",
        "scenarios/clients/test_relay_restarts.py"
        "::test_restarts_lose_no_request_although_a_rank_and_the_daemon_are_killed",
        "scenarios/clients/test_crashing_relay.py::test_a_crashed_process_is_replaced_alone_even_without_the_daemon",
        "scenarios/clients/test_rollouts_under_traffic.py"
        "::test_no_request_is_lost_without_the_daemon_or_in_a_rollout",
    ),
    "guides/services.md": (
        "scenarios/clients/test_changed_services.py::test_a_service_is_added_changed_moved_and_removed",
    ),
    "guides/slow.md": (
        "scenarios/ranks/test_a_replica_is_slow_or_lost.py::test_a_slow_replica_is_named",
        "node/test_standby.py::test_standbys_from_start_to_shutdown",
        "scenarios/ranks/test_engines_recover_without_a_restart.py"
        "::test_0_32_retries_after_an_exception_and_restarts_after_a_death",
    ),
    "guides/upgrading.md": (
        "upgrade/test_upgrade_one_node.py::test_a_stack_with_relay_key_and_cache_keeps_its_processes_and_its_cache",
        "upgrade/test_missed_steps.py::test_only_the_router_restarts[no relay]",
    ),
    "guides/usage.md": (f"ascend/test_real_token_counts.py::test_the_sums_equal_the_usage_on_all_apis[{NEWEST}]",),
    "reference/failures.md": (
        "incidents/test_rank_rows.py::test_a_killed_rank[short]",
        "incidents/test_rank_rows.py::test_a_frozen_rank[short]",
    ),
    "tutorials/first-machine.md": (
        "docs/test_docs_first_machine.py::test_the_tutorial_serves_is_scraped_and_recovers",
    ),
    "tutorials/trial.md": ("deploy/test_trial.py",),
    "security": (
        f"ascend/test_rank_port.py::test_it_serves_nothing_without_the_key[{NEWEST}]",
        "scenarios/operating/test_sharing_the_host.py",
        "scenarios/cluster/test_programs_use_the_cache.py"
        "::test_only_the_cluster_and_a_program_with_its_file_use_the_workers",
        "scenarios/operating/test_keeping_strangers_out.py",
        "scenarios/operating/test_keeping_secrets.py",
        "scenarios/clients/test_router_on_another_node.py::test_another_node_removes_its_rank_through_the_guard",
    ),
    "the browser": (
        "api/test_page_in_browser.py",
        "scenarios/operating/test_watching_the_page.py"
        "::test_a_node_with_a_cache_starts_fails_and_recovers_without_a_reload",
    ),
    "the event loop": (
        "scenarios/operating/test_running_the_daemon.py::test_the_event_loop_uses_no_file_in_the_life_of_a_node",
    ),
    "defects of explanations": (
        "scenarios/operating/test_running_the_daemon.py"
        "::test_a_killed_rank_returns_to_the_router_although_every_explanation_fails",
    ),
    "a daemon without features": (
        "scenarios/operating/test_running_the_daemon.py::test_a_daemon_without_features_restarts_a_killed_rank",
    ),
    "the real vllm-ascend": (
        REAL_PREFILL_AND_DECODE,
        f"ascend/test_resumed_streams.py::test_a_cut_after_any_event_changes_nothing[{NEWEST}]",
    ),
}

"""The router in front of the ranks: vllm-router, the sample proxy of vllm-ascend, or a custom command."""

from __future__ import annotations

from dataclasses import replace
from http import HTTPStatus

from yrnode.config.cluster import Cluster
from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.checks.check_context import CheckSubject
from yrnode.programs.base.checks.http import HttpCheck
from yrnode.programs.base.exit_causes import explain_by_last_message
from yrnode.programs.base.hooks import LifecycleHooks
from yrnode.programs.base.process_check import PROCESS
from yrnode.programs.base.program import CheckDescription, Program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.router import engines_flag, host_checks, keepalived_spec, proxy_keys, router_spec
from yrnode.programs.router.relay_health import RelayHealthCheck
from yrnode.programs.router.router_completion import (
    PROBE_TIMEOUT_S,
    OtherModelsCheck,
    RouterCompletionCheck,
    RouterContext,
)
from yrnode.programs.router.router_rollout import ROLLOUT
from yrnode.programs.vllm.checks.prompt_timing import schedule_prompts


def _build_specs(host: Host) -> list[ComponentSpec]:
    """Build the specs of keepalived and of the router.

    With `kind: relay`, the router's spec is built in `programs/relay/`.
    """
    specs = keepalived_spec.build_specs(host)
    if router := router_spec.find_foreign_router(host):
        specs.append(router_spec.build_spec(host, router))
    return specs


class _RouterHooks(LifecycleHooks):
    _lacks_engines = False

    def prepare_files(self) -> None:
        self._lacks_engines = bool(engines_flag.must_leave_out(self._view.spec))
        proxy_keys.write_gate(self._view.spec)

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        argv = engines_flag.remove_flag(spec.argv) if self._lacks_engines else spec.argv
        # The sample proxy's workers share a temporary file with a fixed name, which in /tmp another user may own.
        env = {"TMPDIR": str(spec.working_dir), **spec.env, **proxy_keys.choose_gate_variables(spec)}
        return replace(spec, argv=argv, env=env)


class _RouterHealthCheck(HttpCheck):
    """Requests the router's health URL.

    vllm-router answers 503 when its backends do not work, and the encoder proxy when a single one does not. No
    restart of the router repairs that.
    """

    def evaluate_status(self, url: str, status: int, subject: CheckSubject) -> CheckResult:
        lacks_group = self.context.get_shared(RouterContext).lacks_group
        if status == HTTPStatus.SERVICE_UNAVAILABLE and (subject.is_ready or lacks_group()):
            return ok(
                Message(
                    "{}: HTTP {}; it runs, but some or all of its backends do not work",
                    "{}：HTTP {}；正在运行，但部分或全部后端不可用",
                    url,
                    status,
                )
            )
        if status == HTTPStatus.UNAUTHORIZED and "headers" in self.params:
            return fail(
                Message(
                    "{}: HTTP {}; set router.env.OPENAI_API_KEY to a key that the router accepts",
                    "{}：HTTP {}；请将 router.env.OPENAI_API_KEY 设为路由接受的密钥",
                    url,
                    status,
                )
            )
        return super().evaluate_status(url, status, subject)


CHECKS = (
    PROCESS,
    CheckDescription(
        name="health",
        create=_RouterHealthCheck,
        passes_if="the router's health URL responds. Status 503 passes after startup, or while a group is not ready",
    ),
    CheckDescription(
        name="relay",
        create=RelayHealthCheck,
        passes_if="with `kind: relay`, instead of `health`: each relay process accepts a cluster state update and "
        "reports its request counts, or is [busy](../explanation/relay.md#overload)",
    ),
    CheckDescription(
        name="keys",
        create=proxy_keys.ProxyKeysCheck,
        passes_if="with API keys: the layerwise proxy rejects a request without one on its own port",
    ),
    CheckDescription(
        name="completion",
        create=RouterCompletionCheck,
        passes_if=(
            "a request through the router gets a valid response. If not: "
            "[escalation](../explanation/restarts.md#escalation)"
        ),
        sends_requests=True,
        configure=lambda check, _: schedule_prompts(check, PROBE_TIMEOUT_S),
    ),
    CheckDescription(
        name="models",
        create=OtherModelsCheck,
        passes_if="a request for each [additional model](../guides/changing.md#several-models) gets a valid response",
        sends_requests=True,
        off_with="completion",
        configure=lambda check, _: schedule_prompts(check, PROBE_TIMEOUT_S),
    ),
)


def _has_inner_ports(cluster: Cluster, spec: ComponentSpec) -> bool:
    """Only the layerwise proxy listens on the network behind its relay, because decode calls it."""
    return spec.name == ROUTER and cluster.router is not None and cluster.router.kind == "layerwise-proxy"


PROGRAM = Program(
    kind="router",
    build_specs=_build_specs,
    rollout=ROLLOUT,
    explain_exit=explain_by_last_message,
    checks=CHECKS,
    has_inner_ports=_has_inner_ports,
    create_hooks=_RouterHooks,
    list_executables=host_checks.list_executables,
    list_host_checks=host_checks.list_checks,
)

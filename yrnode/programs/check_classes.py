"""Create checks by the name of their kind."""

from __future__ import annotations

from yrnode.checks.check_context import Check, CheckContext
from yrnode.checks.http import HttpCheck
from yrnode.checks.process import ProcessCheck
from yrnode.checks.switched_off import SwitchedOffCheck
from yrnode.model.spec import SWITCHED_OFF, CheckSpec
from yrnode.programs.command.tcp_check import TcpCheck
from yrnode.programs.datasystem.worker_kv import WorkerKvCheck
from yrnode.programs.datasystem.worker_liveness import WorkerLivenessCheck
from yrnode.programs.datasystem.worker_peers import WorkerPeersCheck
from yrnode.programs.datasystem.worker_ring import WorkerRegistrationCheck, WorkerRingCheck
from yrnode.programs.datasystem.worker_sockets import WorkerSocketsCheck
from yrnode.programs.etcd.member_checks import EtcdAlarmCheck, EtcdQuorumCheck, EtcdReadCheck, EtcdWriteCheck
from yrnode.programs.router.router_completion import RouterCompletionCheck
from yrnode.programs.vllm.checks.answer_requests import ProbingCheck
from yrnode.programs.vllm.checks.answers import AnswersCheck
from yrnode.programs.vllm.checks.cache_retrieval import CacheRetrievalCheck
from yrnode.programs.vllm.checks.canary import CanaryCheck
from yrnode.programs.vllm.checks.chat_template import ChatTemplateCheck
from yrnode.programs.vllm.checks.decode_canary import DecodeCanaryCheck
from yrnode.programs.vllm.checks.engine import EngineCheck
from yrnode.programs.vllm.checks.engine_processes import EngineProcessesCheck
from yrnode.programs.vllm.checks.engine_progress import EngineProgressCheck
from yrnode.programs.vllm.checks.health_generate import HealthGenerateCheck
from yrnode.programs.vllm.checks.per_engine import PerEngineCheck
from yrnode.programs.vllm.checks.periodic_completion import PeriodicCompletionCheck
from yrnode.programs.vllm.checks.sleep import SleepCheck
from yrnode.programs.vllm.checks.speed import SpeedCheck

CHECK_CLASSES: dict[str, type[Check]] = {
    "process": ProcessCheck,
    "engine-processes": EngineProcessesCheck,
    "http": HttpCheck,
    "tcp": TcpCheck,
    "completion": RouterCompletionCheck,
    "canary": CanaryCheck,
    "decode-canary": DecodeCanaryCheck,
    SWITCHED_OFF: SwitchedOffCheck,
    "cache-retrieval": CacheRetrievalCheck,
    "answers": AnswersCheck,
    "speed": SpeedCheck,
    "chat-template": ChatTemplateCheck,
    "engine-cpu": EngineCheck,
    "engine-progress": EngineProgressCheck,
    "sleep": SleepCheck,
    "health-generate": HealthGenerateCheck,
    "etcd-quorum": EtcdQuorumCheck,
    "etcd-read": EtcdReadCheck,
    "etcd-write": EtcdWriteCheck,
    "etcd-alarms": EtcdAlarmCheck,
    "worker-liveness": WorkerLivenessCheck,
    "worker-registration": WorkerRegistrationCheck,
    "worker-ring": WorkerRingCheck,
    "worker-kv": WorkerKvCheck,
    "worker-peers": WorkerPeersCheck,
    "worker-sockets": WorkerSocketsCheck,
}


def create_check(spec: CheckSpec, context: CheckContext) -> Check:
    check_class = CHECK_CLASSES[spec.kind]
    per_engine = issubclass(check_class, PeriodicCompletionCheck | ProbingCheck) and spec.params.get("ranks")
    return PerEngineCheck(spec, context, check_class) if per_engine else check_class(spec, context)

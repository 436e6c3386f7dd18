"""Create checks by the name of their kind."""

from __future__ import annotations

from yrnode.checks.answer_requests import ProbingCheck
from yrnode.checks.answers import AnswersCheck
from yrnode.checks.cache_retrieval import CacheRetrievalCheck
from yrnode.checks.canary import CanaryCheck
from yrnode.checks.chat_template import ChatTemplateCheck
from yrnode.checks.check_context import Check, CheckContext
from yrnode.checks.decode_canary import DecodeCanaryCheck
from yrnode.checks.engine import EngineCheck
from yrnode.checks.engine_processes import EngineProcessesCheck
from yrnode.checks.engine_progress import EngineProgressCheck
from yrnode.checks.etcd import EtcdAlarmCheck, EtcdQuorumCheck, EtcdReadCheck, EtcdWriteCheck
from yrnode.checks.health_generate import HealthGenerateCheck
from yrnode.checks.http import HttpCheck
from yrnode.checks.per_engine import PerEngineCheck
from yrnode.checks.periodic_completion import PeriodicCompletionCheck
from yrnode.checks.process import ProcessCheck
from yrnode.checks.router_completion import RouterCompletionCheck
from yrnode.checks.sleep import SleepCheck
from yrnode.checks.speed import SpeedCheck
from yrnode.checks.switched_off import SwitchedOffCheck
from yrnode.checks.worker_kv import WorkerKvCheck
from yrnode.checks.worker_liveness import WorkerLivenessCheck
from yrnode.checks.worker_peers import WorkerPeersCheck
from yrnode.checks.worker_ring import WorkerRegistrationCheck, WorkerRingCheck
from yrnode.checks.worker_sockets import WorkerSocketsCheck
from yrnode.model.spec import SWITCHED_OFF, CheckSpec

CHECK_CLASSES: dict[str, type[Check]] = {
    "process": ProcessCheck,
    "engine-processes": EngineProcessesCheck,
    "http": HttpCheck,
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

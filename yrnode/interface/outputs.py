"""Which command prints which JSON."""

from typing import Any

from yrnode.interface import commands, incidents
from yrnode.interface.availability import AvailabilityJson
from yrnode.interface.backup import BackupContentJson, RestoreJson
from yrnode.interface.control import ControlImpactJson, DrainImpactJson, DrillImpactJson
from yrnode.interface.etcd_recovery import EtcdRecoveryJson
from yrnode.interface.keys import AddedKeyJson, KeyListJson, RevokedKeyJson
from yrnode.interface.notify import NotifyJson
from yrnode.interface.revisions import RevisionJson
from yrnode.interface.spares import ReplacementPlanJson
from yrnode.interface.starts import RankStartsJson
from yrnode.interface.status import (
    ClusterGroupJson,
    ComponentJson,
    ErrorJson,
    GroupJson,
    NodeJson,
    PeerJson,
    ReadinessJson,
    RouterProbeJson,
    StatusJson,
)
from yrnode.model.event import Event
from yrnode.model.request_summary import RequestSummary, UsageReport


# Two keys are in both, and have the value of the cluster's group.
class LocalGroupJson(GroupJson, ClusterGroupJson):  # type: ignore[misc]
    """A group with a member on this node."""


class OtherNodeJson(PeerJson, NodeJson):
    pass


Incidents = list[incidents.CurrentIncidentJson | incidents.PastIncidentJson]
History = list[incidents.CurrentEntryJson | incidents.PastEntryJson]
Timeline = incidents.CurrentTimelineJson | incidents.PastTimelineJson
Starts = dict[str, RankStartsJson]

COMMAND_OUTPUTS: dict[str, Any] = {
    "demo --once": commands.DemoJson,
    "check": commands.HostCheckJson | commands.FileCheckJson,
    "init": commands.InitJson,
    "deploy": commands.DeploymentJson,
    "files": commands.WrittenFilesJson,
    "certs": commands.CertificatesJson,
    "render": commands.RenderedNodeJson,
    "render --all": list[commands.RenderedNodeJson],
    "import": commands.ImportJson,
    "status": StatusJson,
    "status NAME": ComponentJson | LocalGroupJson | ClusterGroupJson | OtherNodeJson | NodeJson | Timeline,
    "status --watch": StatusJson | commands.UnknownStatusJson,
    "incidents": Incidents,
    "incidents NAME": Timeline,
    "availability": AvailabilityJson,
    "starts": Starts,
    "events": Event,
    "logs": commands.LogLineJson,
    "requests": RequestSummary,
    "requests --usage": UsageReport,
    "apply": commands.AppliedFileJson | commands.ComparedFileJson,
    "apply --local": commands.LocalApplyJson,
    "rollout": commands.RolloutJson,
    "config history": list[RevisionJson],
    "config show": RevisionJson,
    "config diff": commands.DiffJson,
    "keys add": AddedKeyJson,
    "keys revoke": RevokedKeyJson,
    "keys list": KeyListJson,
    **dict.fromkeys(("start", "stop", "restart", "pause", "resume", "fence"), ControlImpactJson),
    "drain": commands.DrainResultJson | DrainImpactJson,
    "recover-etcd": EtcdRecoveryJson,
    "replace": ReplacementPlanJson,
    "drill": commands.DrillResultJson | DrillImpactJson,
    "clean": commands.CleanJson,
    "collect": commands.ArchiveJson,
    "backup": BackupContentJson,
    "restore": RestoreJson,
    "probe live": commands.LiveProbeJson,
    "probe ready": ReadinessJson,
    "probe router": RouterProbeJson,
    "cache": commands.NodeCacheJson,
    "cache --all": commands.ClusterCacheJson,
    "kv-check": commands.KvCheckJson,
    "verify": commands.VerificationJson,
    "notify": NotifyJson,
    "error": ErrorJson,
}
"""By command, the type of each line that it prints with `-o json`. Every command can end with `error`."""

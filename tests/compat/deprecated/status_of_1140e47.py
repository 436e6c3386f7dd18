"""Print the status and the metrics that release 1140e47 has for the state in test_deprecated_values.py.

It runs in the source of that release.
"""

import json
from dataclasses import replace

from tests.api.fake import BAD, snapshot, view
from yrnode.model.board import Board, Intent, Peer
from yrnode.model.refusal import Refusal
from yrnode.model.state import Plane, State

from yrnode.api.status import status
from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupRecord, Stage
from yrnode.model.identity import Identity
from yrnode.model.routing import Drain, Judged, Role, Route, RouterView, RouteView, Standing
from yrnode.model.snapshot import Failure
from yrnode.telemetry.metrics import Metrics

cause = Cause(Reason.EXITED, "exited with code 3", "no memory")
route = RouteView(Route("rank/serve/0", "serve", "n0", Role.REGULAR, "http://a"), Judged(Standing.OUT, "starts"))
state = snapshot(
    view("worker", Plane.CACHE, checks={"health": BAD}, history=(Failure(950.0, 3.0, cause),), ready_seconds=1.5),
    view("router", Plane.ROUTER, State.STARTING),
    record=GroupRecord(7, Stage.GO, cause, fails=2),
    node={"log_dir": BAD},
    board=Board(nodes={"n0": Peer("a", version="1"), "n1": Peer("b", version="1")}),
    intents={"n1": Intent(3, run=False, by="n0", why="repair", at=5.0)},
    store_refusal=Refusal(980.0, "alarm NOSPACE", ("defrag",)),
    router=RouterView("vllm-router", "http://r", {"http://a": route}, ("http://b",)),
    drain=Drain(990.0, 1290.0, out=True, unfinished=2, evidence="two requests"),
)
state = replace(state, groups={"serve": replace(state.groups["serve"], nodes=("n0", "n1"))})
metrics = Metrics("n0", "9", lambda: state)
metrics.removed("worker", "cache", "file", 3)
metrics.observe_loop(0.002)
print(json.dumps([status(state, Identity("n0", "lab", "9", 0.0), 1000.0, 2e9), metrics.text().decode()]))

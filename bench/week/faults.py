"""What breaks in the week. No operator acts."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from bench.week import evaluation
from bench.week.record import Step
from bench.week.site import OUTSIDE_ADDRESS, SPARE_AFTER_S, Site, get_address, list_client_ports
from tests.support.etcd import ETCDCTL

REMOVAL_S = 3.0
"""Traffic leaves a dead part within this time."""
HANG_DETECTION_S = 10.0
RESTART_NOISE_S = 5.0
OFF_BEFORE_KILL_S = 35.0
"""Longer than the client's timeout, so that the next fault excuses no request that the power-off has stalled."""
AGREEMENT_S = 5.0
CUT_S = 30.0
"""Shorter than `network.timeout`, so nothing may restart."""


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@dataclass
class Faults:
    """`restart_s`: the time of one restart of a group in the healthy cluster."""

    site: Site
    restart_s: float = 0.0
    lost_at: float = 0.0

    def kill_rank(self, step: Step) -> None:
        self.restart_s = self._break_rank(step, "green", signal.SIGKILL)
        step.excused_s = REMOVAL_S
        step.notes.append(f"one restart takes {self.restart_s:.0f} s")

    def freeze_engine(self, step: Step) -> None:
        self._break_rank(step, "blue", signal.SIGSTOP, "EngineCor")
        step.excused_s = HANG_DETECTION_S

    def _break_rank(self, step: Step, group: str, number: int, title: str = "") -> float:
        """Return the seconds until the group serves again."""
        site = self.site
        node = site.list_nodes(f"rank/{group}/0")[0]
        generation = site[node].status()["cluster_groups"][group]["generation"]

        def serves_again() -> bool:
            status = site[node].status()
            found = status["cluster_groups"][group]
            is_ready = found["generation"] > generation and found["state"] == "ready"
            return is_ready and status["service"]["state"] in ("serving", "reduced")

        step.fault_at = time.time()
        site[node].send_signal(f"rank/{group}/0", number, title)
        site.wait(f"restart of {group}", serves_again)
        return time.time() - step.fault_at

    def kill_router(self, step: Step) -> None:
        node = self.site.find_address_holder()
        pid = self.site[node].pids()["router"]
        step.fault_at = time.time()
        step.excused_s = REMOVAL_S
        if self.site.relay_component == "router":
            step.dead_ports = tuple(list_client_ports(self.site.switch.nodes[node]))
        # The other processes of a relay would finish their requests.
        os.killpg(pid, signal.SIGKILL)
        self.site.wait("a new router", lambda: self.site[node].pids()["router"] not in (pid, None))

    def cut_node_from_peers(self, step: Step) -> None:
        """It still reaches the chat services."""
        site = self.site
        node = next(node for node in site.list_nodes("etcd") if node not in site.list_nodes("router"))
        ranks = site.pids("rank/")
        rule = f"ip daddr != {OUTSIDE_ADDRESS} oif eth0 drop"
        nft = site.settings["bin"]["nft"]
        hook = "type filter hook output priority 0"
        step.fault_at = time.time()
        step.excused_s = REMOVAL_S
        step.away = (node,)
        step.has_partition = True
        site.switch.nodes[node].run(nft, f"table ip cut {{ chain out {{ {hook}; {rule}; }}; }}")
        time.sleep(CUT_S)
        site.switch.nodes[node].run(nft, "delete table ip cut")
        site.wait_for_full_strength()
        step.problems += [f"{name} was restarted" for name, pid in site.pids("rank/").items() if ranks[name] != pid]

    def power_off_router(self, step: Step) -> None:
        """Power off the one that has the traffic. Open connections stay with their relay when the address moves."""
        site = self.site
        holder = site.find_address_holder()
        node = max(
            site.list_nodes(site.relay_component), key=lambda name: len(list_client_ports(site.switch.nodes[name]))
        )
        ports = list_client_ports(site.outside)
        self._power_off(step, node)
        step.notes.append(f"the address was on {holder}")
        evaluation.record_connection_share(step, ports)

    def power_off_etcd_member(self, step: Step) -> None:
        routers = self.site.list_nodes("router")
        self._power_off(step, next(node for node in self.site.list_nodes("etcd") if node not in routers))

    def power_off_rank(self, step: Step) -> None:
        members = self.site.list_nodes("etcd")
        self._power_off(step, next(node for node in self.site.list_nodes("rank/") if node not in members))

    def _power_off(self, step: Step, node: str) -> None:
        roles = [name for name in self.site[node].pids() if name != "worker"]
        step.notes.append(f"{node} with {', '.join(roles)}")
        step.fault_at = time.time()
        step.excused_s = REMOVAL_S
        if self.site.relay_component in roles:
            # After the cut, no connection can be added to the list.
            self.site.switch.cut(node)
            step.dead_ports = tuple(list_client_ports(self.site.switch.nodes[node]))
        self.site.power_off(node)
        time.sleep(OFF_BEFORE_KILL_S)
        self.lost_at = step.fault_at
        for name in self.site.powered:
            if [incident["state"] for incident in self._list_losses(name, node)] != ["open"]:
                step.problems.append(f"{name} does not list one open incident for {node}")

    def _list_losses(self, observer: str, dead: str) -> list[dict[str, Any]]:
        incidents = json.loads(self.site[observer].get("/incidents")[1])
        recent = (i for i in incidents if _parse_time(i["began_at"]) > self.lost_at - 2 * AGREEMENT_S)
        return [incident for incident in recent if incident["culprits"][0]["node"] == dead]

    def _compare_lengths(self, step: Step, dead: str) -> None:
        """In the availability, the second fault divides the loss into several intervals."""
        site = self.site
        site.wait("the end of the incident", lambda: not any(site[n].status()["incidents"] for n in site.powered))
        differences = []
        for name in site.powered:
            losses = self._list_losses(name, dead)
            intervals = json.loads(site[name].get("/availability")[1])["intervals"]
            own = [i for i in intervals if losses and i["cause"] and i["cause"]["incident"] == losses[0]["name"]]
            if len(losses) != 1 or not own:
                step.problems.append(f"{name} has {len(losses)} incidents and {len(own)} intervals for {dead}")
                return
            length_s = _parse_time(own[-1]["until"]) - _parse_time(own[0]["since"])
            differences.append(abs(losses[0]["duration_s"] - length_s))
        figures = f"an incident of {losses[0]['duration_s']:.0f} s with {losses[0]['requests_in_flight']} in flight"
        findings = step.problems if max(differences) > AGREEMENT_S else step.notes
        findings.append(f"{figures}; the availability differs by {max(differences):.1f} s")

    def kill_rank_of_other_group(self, step: Step) -> None:
        """Nothing can serve until it is healed."""
        group = next(name for name in ("blue", "green") if len(self.site.list_nodes(f"rank/{name}/")) == 2)
        step.excused_s = self._break_rank(step, group, signal.SIGKILL)
        step.notes.append(f"healed after {step.excused_s:.0f} s")
        if self.restart_s and step.excused_s > self.restart_s + RESTART_NOISE_S:
            step.problems.append(f"one restart takes only {self.restart_s:.0f} s")

    def wait_for_spare(self, step: Step) -> None:
        """Then the dead machine returns, and must become the next spare."""
        site = self.site
        (dead,) = site.nodes.keys() - site.powered
        step.away = (dead,)
        workers = {name: pid for name, pid in site.pids("worker").items() if pid}
        counts = {"rank/": 4, "etcd": len(site.settings["etcd"]["nodes"]), "router": 2, "worker": 4}
        site.wait(
            "all roles on the spare",
            lambda: all(len(site.list_nodes(name)) == count for name, count in counts.items()),
            SPARE_AFTER_S + 240,
        )
        site.wait_for_full_strength()
        step.notes.append(f"full strength after another {time.time() - step.began_at:.0f} s")
        self._compare_lengths(step, dead)
        running = {name: pid for name, pid in site.pids().items() if pid}
        step.problems += [f"{name} was restarted" for name, pid in workers.items() if running.get(name) != pid]
        site.power_on(dead)
        site.wait_for_full_strength()
        if (now := {name: pid for name, pid in site.pids().items() if pid}) != running:
            changed = sorted({name for name, _ in now.items() ^ running.items()})
            step.problems.append(f"the return of {dead} has changed {', '.join(changed)}")

    def write_to_etcd(self, step: Step) -> None:
        """From a host of the network, without and with the certificates."""
        address = get_address(self.site.list_nodes("etcd")[0])
        certs = self.site.dir / "ca/all/certs"
        own = ("--cacert", certs / "ca.crt", "--cert", certs / "node.crt", "--key", certs / "node.key")
        for scheme, options in (("http", ()), ("https", ("--insecure-skip-tls-verify",)), ("https", own)):
            put = ("--endpoints", f"{scheme}://{address}:2379", *options, "put", "/week", "1")
            argv = [*self.site.outside.prefix, ETCDCTL, *put]
            is_accepted = subprocess.run(argv, capture_output=True, timeout=60, check=False).returncode == 0
            if is_accepted != (options is own):
                step.problems.append(
                    f"etcdctl {' '.join(map(str, put))}: {'accepted' if is_accepted else 'rejected'}"
                )

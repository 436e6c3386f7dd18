"""The files that put one address in front of the routers: keepalived's configuration, and rules for nftables.

keepalived moves the address. The rules keep the open connections when node a gives it to node b on purpose:

    on a   the address is translated to a's own one, so its connections do not depend on having it
    on b   a's last advertisement has priority 0. From then on, b passes packets of unknown connections on to a

A node that dies sends no such advertisement, so its connections are reset as usual.
"""

from __future__ import annotations

import base64
import os
import re
import shlex
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

ADVERTISEMENT_PERIOD_S = 0.5
"""Another node takes the address after three to four periods without one."""
HAND_OVER_TIME = "1h"
"""How long packets are passed on to the previous holder. Its next ordinary advertisement ends that."""
WITHDRAWN_FILE = "withdrawn"
"""Has 0 while this node may hold the address, else 1."""
CUT_OFF_FILE = "cut-off"
"""With 1, this node has the lowest priority. Of two holders, the other one then keeps the address."""
_HIGHEST_PRIORITY = 250
_PRIORITY_STEP = 40
"""The next node waits 80 ms longer, so that no two take the address at once."""
_BIN = os.path.realpath("/bin")
"""keepalived 2.4 disables a script if a directory in its path is a link."""


@dataclass(frozen=True)
class AddressSettings:
    """The settings of the virtual IP on one node.

    `shared`: the routers' address. `own`, `peers`: those of the nodes. `position`: in `router.nodes`.
    """

    shared: str
    port: int
    own: str
    nic: str
    peers: tuple[str, ...]
    position: int

    @property
    def table(self) -> str:
        return get_table_name(self.shared)

    @property
    def router_id(self) -> int:
        """The virtual router ID, which VRRP limits to 1 to 255."""
        return IPv4Address(self.shared).packed[-1] or 255


def get_table_name(address: str) -> str:
    return f"yrnode_{_to_name(address)}"


def format_keepalived_config(settings: AddressSettings, directory: Path, repair_script: Path) -> str:
    """Return keepalived's configuration file.

    `directory`: of the files that the daemon writes. They stay when it ends.
    """
    priority = max(_HIGHEST_PRIORITY - _PRIORITY_STEP * settings.position, 1)
    peers = "".join(f"        {peer}\n" for peer in settings.peers)
    return f"""\
global_defs {{
    vrrp_version 3
    vrrp_check_unicast_src
    vrrp_priority -20
    vrrp_higher_prio_send_advert true
    max_auto_priority -1
    script_user root
    enable_script_security
}}
track_file withdrawn {{
    file "{directory / WITHDRAWN_FILE}"
    weight 0
    init_file 1
}}
track_file cut_off {{
    file "{directory / CUT_OFF_FILE}"
    weight -{_HIGHEST_PRIORITY - 1}
    init_file 0
}}
# For a router that ends while yrnode does not run.
vrrp_script listens {{
    script "{_BIN}/bash -c ': </dev/tcp/{settings.own}/{settings.port}'"
    interval 1
    timeout 5
    fall 2
}}
vrrp_script has_rules {{
    script "{_format_script_command(repair_script)}"
    interval 5
    timeout 30
    fall 3
}}
vrrp_instance router {{
    state BACKUP
    nopreempt
    interface "{settings.nic}"
    virtual_router_id {settings.router_id}
    priority {priority}
    advert_int {ADVERTISEMENT_PERIOD_S}
    unicast_src_ip {settings.own}
    unicast_peer {{
{peers}    }}
    virtual_ipaddress {{
        {settings.shared}/32
    }}
    track_file {{
        withdrawn
        cut_off
    }}
    track_script {{
        listens
        has_rules
    }}
}}
"""


def format_rules(settings: AddressSettings) -> str:
    """Return the nftables rules of the virtual IP.

    Loading them again replaces the rules, and keeps the sets and the connections.
    """
    service = f"ip daddr {settings.shared} tcp dport {settings.port}"
    advertisement = f"ip protocol 112 @th,8,8 {settings.router_id}"
    sets = {peer: f"left_{_to_name(peer)}" for peer in settings.peers}
    declarations = "".join(
        f"    set {name} {{ type iface_index; flags dynamic, timeout; }}\n" for name in sets.values()
    )
    # Kernels before 5.4 cannot delete an element, so it gets a short life instead.
    records = "".join(
        f"        ip saddr {peer} @th,16,8 {priority} update @{name} {{ iif timeout {time} }}\n"
        for peer, name in sets.items()
        for priority, time in (("0", HAND_OVER_TIME), ("!= 0", "10ms"))
    )
    copies = "".join(f"        iif @{name} dup to {peer}\n" for peer, name in sets.items())
    drops = "".join(f"        iif @{name} drop\n" for name in sets.values())
    # nft 0.9.8 crashes unless the sets are in the first declaration of the table.
    return f"""\
table ip {settings.table} {{
{declarations}}}
flush table ip {settings.table}
table ip {settings.table} {{
    chain record_holder {{
{records}    }}
    chain pass_on {{
        fib daddr type != local drop
{copies}{drops}    }}
    chain arriving {{
        type filter hook prerouting priority -150;
        iifname != "{settings.nic}" return
        {advertisement} jump record_holder
        {service} ct state new,invalid tcp flags & syn == 0 jump pass_on
    }}
    chain translate {{
        type nat hook prerouting priority -100;
        {service} iifname "{settings.nic}" dnat to {settings.own}
        {service} fib daddr type local dnat to {settings.own}
    }}
    chain translate_own {{
        type nat hook output priority -100;
        {service} fib daddr type local dnat to {settings.own}
    }}
}}
"""


def format_repair_script(settings: AddressSettings, nft: tuple[str, ...], rules_file: Path) -> str:
    """Return the script that loads the rules again.

    The reload of a firewall may remove all tables. The address would then reach no router.
    """
    find = shlex.join((*nft, "list", "chain", "ip", settings.table, "translate"))
    return f"{find} || {shlex.join((*nft, '--file', str(rules_file)))}\n"


def format_config_flag(file: Path) -> str:
    """Return the flag for keepalived's configuration file, escaped because keepalived reads the path as a pattern."""
    return "--use-file=" + re.sub(r"[][*?{}\\]", r"\\\g<0>", str(file))


def _format_script_command(script: Path) -> str:
    """Return the command with which keepalived runs the script.

    Some builds of keepalived put each word in single quotes for a shell, so no escape works for all.
    """
    if not re.search(r"['\\]", str(script)):
        return f"{_BIN}/sh '{script}'"
    encoded = base64.b64encode(os.fsencode(shlex.join(("/bin/sh", str(script))))).decode()
    return f"{_BIN}/sh -c 'echo {encoded} | base64 -d | /bin/sh'"


def _to_name(address: str) -> str:
    return address.replace(".", "_")

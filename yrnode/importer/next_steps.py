"""What an operator has to do with the imported file before the first start."""

from collections.abc import Iterable

from yrnode.config.etcd import CERTS_DIR
from yrnode.config.etcd_access import DANGER
from yrnode.config.relay import ADD_RELAY
from yrnode.importer.groups import YamlTable

CLUSTER_FILE = CERTS_DIR.with_name("cluster.yaml")
SEVERAL_MEMBERS = "with several members, avoid etcd 3.5.0 to 3.5.2, which can lose data"


def list_copy_steps(relative_scripts: Iterable[str]) -> list[str]:
    return [f"put {script} beside the cluster file" for script in relative_scripts]


def list_router_steps(router: YamlTable) -> list[str]:
    """List the remaining steps for a proxy between prefill and decode. `router`: that section of the file."""
    if "decode" not in router:
        return []
    steps = [f"the proxy alone can give wrong responses; {ADD_RELAY}"] if router["kind"] == "command" else []
    if router["kind"] != "layerwise-proxy":
        unused = [key for key in ("script", "argv", "health", "args", "env") if key in router]
        steps.append(
            "later, if decode pulls its KV blocks from prefill, let the relay replace the proxy: in router, "
            f"set kind: relay, and remove {', '.join(unused)}"
        )
    return steps


def list_next_steps(etcd: YamlTable) -> list[str]:
    """List the steps from the written file to a running cluster.

    `etcd`: that section of the file. Each step ends with its command, if it has one.
    """
    steps = []
    if len(members := etcd.get("nodes", ())) > 1:
        steps.append(f"install etcd on {', '.join(members)}; {SEVERAL_MEMBERS}")
    if "external" in etcd:
        steps.append(f"configure etcd to require client certificates, and set them in etcd.tls; until then {DANGER}")
    steps += [
        "if the scripts run in a container, add the deploy section that this prints: "
        "yrnode check --all --trial --config cluster.yaml --container NAME",
        "before you stop the scripts, check the hosts and the running ranks' variables: "
        "yrnode check --all --trial --config cluster.yaml",
        "to switch, run this, and stop the scripts only when it is ready: yrnode deploy cluster.yaml --switch",
    ]
    save = f"to switch without ssh, save the file as {CLUSTER_FILE}"
    if "tls" not in etcd:
        return [*steps, f"{save} on each node, and run there: yrnode check"]
    return [
        *steps,
        f"{save} on one node, and create etcd's certificates, without which {DANGER}: yrnode certs --shared",
        "then copy the file and the certificates to all nodes, and run on each: yrnode check",
    ]

"""Find the address and the network interface of a node in the variables and flags of its processes."""

from yrnode.config.layout import LOOPBACK
from yrnode.importer.flags import ParsedFlags, parse_host_port
from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import StartedProcess, is_address

ALL_ADDRESSES = "0.0.0.0"  # noqa: S104  vLLM listens on it, with the guides as with yrnode
NIC_VARIABLES = ("HCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")
_ADDRESS_ENV = ("HCCL_IF_IP", "DS_WORKER_ADDR", "VLLM_HOST_IP")
_ADDRESS_FLAGS = ("node-ip-address", "host", "bind", "rpc_address")


def is_loopback(host: str) -> bool:
    return host == "localhost" or (is_address(host) and host.startswith("127."))


def resolve_localhost(host: str) -> str:
    return LOOPBACK if host == "localhost" else host


def list_own_addresses(process: StartedProcess) -> list[str]:
    """List the addresses that the process seems to run on, the most reliable first."""
    flags = ParsedFlags(process.argv)
    hosts = [process.address, *(process.env.get(name, "") for name in _ADDRESS_ENV), *process.address_hints]
    hosts += map(flags.pop_text, _ADDRESS_FLAGS)
    return list(filter(is_address, (resolve_localhost(parse_host_port(host)[0]) for host in hosts)))


def find_nic(process: StartedProcess) -> str:
    """Return the network interface, or an empty string."""
    names = (process.env.get(variable, "") for variable in NIC_VARIABLES)
    return next((name for name in names if name and is_known(name)), "")

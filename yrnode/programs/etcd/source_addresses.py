"""Let a member accept the connections of its peers from any of their addresses.

etcd looks for the source address of a connection in the peer's certificate. On a host with a second address, the
kernel may choose one that the cluster file does not name. The CA must still have signed the certificate.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.etcd import AUTHORITY_NAME
from yrnode.programs.base.preflight.versions import is_at_least, parse_version
from yrnode.programs.etcd.program_choice import query_version

_FLAG = "peer-skip-client-san-verification"
_EARLIER_FLAG = f"experimental-{_FLAG}"
_RENAMED_IN = "3.6.0"
"""This version accepts either name, but not both. The next one has only the new name."""
_CA_FLAG = "--peer-trusted-ca-file="


def choose_flags(program: tuple[str, ...], arguments: tuple[str, ...], env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the flags to add to a start of this program. The call blocks.

    There are none if the operator has set that flag or uses another CA, whose certificates may identify hosts.
    """
    if any(argument.partition("=")[0].lstrip("-") in (_FLAG, _EARLIER_FLAG) for argument in (*program, *arguments)):
        return ()
    authority = next((each.removeprefix(_CA_FLAG) for each in arguments if each.startswith(_CA_FLAG)), "")
    if not authority or not _is_created_by_yrnode(Path(authority)):
        return ()
    # A wrapper may run another version than at the last start, and etcd exits for a flag that it does not know.
    version = query_version(program, env)
    if parse_version(version) is None:
        return ()
    return (f"--{_FLAG if is_at_least(version, _RENAMED_IN) else _EARLIER_FLAG}=true",)


def _is_created_by_yrnode(authority: Path) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(authority)
    except OSError:
        # etcd reports what is wrong with the file.
        return False
    subjects = {certificate["subject"] for certificate in context.get_ca_certs()}
    return subjects == {((("commonName", AUTHORITY_NAME),),)}
